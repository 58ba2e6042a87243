# Requests that kube-apiserver rejects and earlier releases of skein accepted. skein must keep accepting them.
.templates:
  - &pod {POST: v1/pods, body: {kind: Pod, metadata: {name: a}, spec: {schedulingGates: [{name: never}], containers: [{name: a, image: "a:1"}]}}, compare: [kind]}
  - &rejected {status: 422}

addresses-of-another-cluster:
  POST: v1/services
  body: {kind: Service, metadata: {name: a}, spec: {clusterIPs: [10.96.0.7, "fd00::7"], ipFamilyPolicy: PreferDualStack, ports: [{port: 80}]}}
  status: 422
sysctl-of-the-node: {<<: [*rejected, *pod], set: {spec.hostNetwork: true, spec.securityContext.sysctls: [{name: net.core.somaxconn, value: "1"}]}}
ephemeral-container-in-an-update:
  - *pod
  - {PATCH: v1/pods/a, type: strategic, set: {spec.ephemeralContainers: [{name: b, image: "a:1"}]}, status: 422}
  - {GET: v1/pods/a, compare: [spec.ephemeralContainers]}
limit-of-an-unknown-resource:
  - {POST: v1/limitranges, body: {kind: LimitRange, metadata: {name: a}, spec: {limits: [{type: Container, max: {gpu: "1"}}]}}, status: 422}
  - {<<: *pod, compare: [spec.containers.0.resources]}
namespaces-by-selector:
  - {DELETE: "/api/v1/namespaces?labelSelector=a=${namespace}", status: 405}
  - {DELETE: "/api/v1/namespaces?dryRun=All", status: 405}
