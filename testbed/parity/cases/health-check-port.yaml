# The healthCheckNodePort of a load balancer. Each case that chooses a port has its own.
.templates:
  - &balancer
    POST: v1/services
    body: {kind: Service, metadata: {name: a}, spec: {type: LoadBalancer, externalTrafficPolicy: Local, allocateLoadBalancerNodePorts: false, ports: [{port: 80}]}}
    compare: &compared [spec.healthCheckNodePort, spec.type, reason, message, details.causes]
  - &patch {PATCH: v1/services/a, type: merge, compare: *compared}

kept-by-an-update:
  - {<<: *balancer, save: first}
  - {PUT: v1/services/a, body: "${first}", set: {spec.healthCheckNodePort: null, metadata.resourceVersion: null, metadata.labels: {a: b}}, compare: *compared}
immutable:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30011}}
  - {<<: *patch, set: {spec.healthCheckNodePort: 30012}, status: 422}
taken:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30013}}
  - {<<: *balancer, set: {metadata.name: b, spec.healthCheckNodePort: 30013}, status: 500}
  - {<<: *balancer, set: {metadata.name: b, spec.ports: [{port: 80, nodePort: 30013}]}, status: 422}
same-as-its-node-port:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30014, spec.ports: [{port: 80, nodePort: 30014}]}, status: 500}
released-with-the-policy:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30015}}
  - {<<: *patch, set: {spec.externalTrafficPolicy: Cluster}}
  - {<<: *balancer, set: {metadata.name: b, spec.healthCheckNodePort: 30015}}
  - {<<: *patch, set: {spec.externalTrafficPolicy: Local}}
released-with-the-type:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30016}}
  - {<<: *patch, set: {spec.type: ClusterIP}}
  - {<<: *balancer, set: {metadata.name: b, spec.healthCheckNodePort: 30016}}
released-with-the-service:
  - {<<: *balancer, set: {spec.healthCheckNodePort: 30017}}
  - {DELETE: v1/services/a, compare: [code]}
  - {<<: *balancer, set: {metadata.name: b, spec.healthCheckNodePort: 30017}}
not-needed: {<<: *balancer, set: {spec.externalTrafficPolicy: Cluster, spec.healthCheckNodePort: 30018}, status: 422}
out-of-range: {<<: *balancer, set: {spec.healthCheckNodePort: 8080}, status: 500}
