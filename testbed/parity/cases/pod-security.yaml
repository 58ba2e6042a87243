# Pod Security admission. No pod here is ever scheduled. A dry run of a label lists each pod's failed checks, and so compares all decisions.
.templates:
  - &spec
    schedulingGates: [{name: never}]
    securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
    containers: [&container {name: c, image: a, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]
  - &pod {POST: v1/pods, body: {kind: Pod, metadata: {name: good}, spec: *spec}, compare: [metadata.name]}
  - &label {PATCH: "/api/v1/namespaces/${namespace}", type: merge, compare: [metadata.labels]}
  - &try {PATCH: "/api/v1/namespaces/${namespace}?dryRun=All", type: merge, compare: [kind]}
  - &host-pid {kind: Pod, metadata: {name: bad}, spec: {<<: *spec, hostPID: true}}
  - &refused {POST: "v1/pods?dryRun=All", body: *host-pid, status: 403, retry: true}
  - &template {metadata: {labels: {a: b}}, spec: {<<: *spec, hostPID: true}}
  - &workload {selector: {matchLabels: {a: b}}, template: *template}

checks:
  - *pod
  - {<<: *pod, set: {metadata.name: app-armor, spec.containers.0.securityContext.appArmorProfile: {type: Unconfined}}}
  - {<<: *pod, set: {metadata.name: app-armor-twice, spec.securityContext.appArmorProfile: {type: Unconfined}, metadata.annotations: {container.apparmor.security.beta.kubernetes.io/c: unconfined}}}
  - {<<: *pod, set: {metadata.name: default-capability, spec.containers.0.securityContext.capabilities.add: [CHOWN]}}
  - {<<: *pod, set: {metadata.name: bind-capability, spec.containers.0.securityContext.capabilities.add: [NET_BIND_SERVICE]}}
  - {<<: *pod, set: {metadata.name: raw-capability, spec.containers.0.securityContext.capabilities.add: [NET_RAW]}}
  - {<<: *pod, set: {metadata.name: lower-case-drop, spec.containers.0.securityContext.capabilities.drop: [all]}}
  - {<<: *pod, set: {metadata.name: host-ipc, spec.hostIPC: true}}
  - {<<: *pod, set: {metadata.name: host-network, spec.hostNetwork: true}}
  - {<<: *pod, set: {metadata.name: host-path, spec.volumes: [{name: v, hostPath: {path: /srv}}]}}
  - {<<: *pod, set: {metadata.name: host-port, spec.containers.0.ports: [{containerPort: 80, hostPort: 8080}]}}
  - {<<: *pod, set: {metadata.name: probe-host, spec.containers.0.startupProbe: {tcpSocket: {host: a.invalid, port: 80}}}}
  - {<<: *pod, set: {metadata.name: hook-host, spec.containers.0.lifecycle: {preStop: {httpGet: {host: a.invalid, port: 80}}}}}
  - {<<: *pod, set: {metadata.name: privileged-init, spec.initContainers: [{name: i, image: a, securityContext: {privileged: true}}]}}
  - {<<: *pod, set: {metadata.name: se-linux-user, spec.securityContext.seLinuxOptions: {user: u}}}
  - {<<: *pod, set: {metadata.name: se-linux-engine, spec.containers.0.securityContext.seLinuxOptions: {type: container_engine_t}}}
  - {<<: *pod, set: {metadata.name: unconfined, spec.containers.0.securityContext.seccompProfile: {type: Unconfined}}}
  - {<<: *pod, set: {metadata.name: no-context, spec.securityContext: {}}}
  - {<<: *pod, set: {metadata.name: own-context, spec.securityContext: {}, spec.containers.0.securityContext.runAsNonRoot: true, spec.containers.0.securityContext.seccompProfile: {type: RuntimeDefault}}}
  - {<<: *pod, set: {metadata.name: may-be-root, spec.containers.0.securityContext.runAsNonRoot: false}}
  - {<<: *pod, set: {metadata.name: root, spec.securityContext.runAsUser: 0}}
  - {<<: *pod, set: {metadata.name: sysctl-unsafe, spec.securityContext.sysctls: [{name: net.core.somaxconn, value: "1"}]}}
  - {<<: *pod, set: {metadata.name: sysctl-1-27, spec.securityContext.sysctls: [{name: net.ipv4.ip_local_reserved_ports, value: "1"}]}}
  - {<<: *pod, set: {metadata.name: sysctl-1-29, spec.securityContext.sysctls: [{name: net.ipv4.tcp_fin_timeout, value: "1"}]}}
  - {<<: *pod, set: {metadata.name: sysctl-1-32, spec.securityContext.sysctls: [{name: net.ipv4.tcp_rmem, value: "1"}]}}
  - {<<: *pod, set: {metadata.name: nfs, spec.volumes: [{name: v, nfs: {server: a.invalid, path: /}}]}}
  - {<<: *pod, set: {metadata.name: empty-dir, spec.volumes: [{name: v, emptyDir: {}}]}}
  - {<<: *pod, set: {metadata.name: host-process, spec.securityContext.windowsOptions: {hostProcess: true}, spec.hostNetwork: true}}
  - {<<: *pod, set: {metadata.name: several, spec.hostPID: true, spec.containers.0.securityContext: {privileged: true, runAsUser: 0, capabilities: {add: [SYS_TIME]}}, spec.volumes: [{name: v, hostPath: {path: /srv}}]}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: latest}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.18}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.19}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.26}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.27}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.28}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.29}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.31}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.32}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.33}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.34}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: latest}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.7}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.8}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.18}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.19}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.21}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.22}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.23}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/enforce-version: v1.99}}}}
  - {<<: *try, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: privileged, pod-security.kubernetes.io/enforce-version: latest}}}}
invalid-labels:
  - {<<: *label, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: strict}}}, status: 422, compare: null}
  - {<<: *label, body: {metadata: {labels: {pod-security.kubernetes.io/warn-version: "1.30", pod-security.kubernetes.io/audit: ""}}}, status: 422, compare: null}
enforce:
  - {<<: *pod, body: *host-pid, set: {metadata.name: old}}
  - {<<: *label, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline}}}}
  - *refused
  - *pod
  - {PATCH: v1/pods/old, type: merge, body: {metadata: {labels: {a: b}}, spec: {activeDeadlineSeconds: 900}}, compare: [kind]}
  - {PATCH: v1/pods/old, type: strategic, body: {spec: {containers: [{name: c, image: b}]}}, status: 403}
  - PATCH: v1/pods/good/ephemeralcontainers
    type: strategic
    body: {spec: {ephemeralContainers: [{name: e, image: a, securityContext: {privileged: true}}]}}
    status: 403
  - {PATCH: v1/pods/good/ephemeralcontainers, type: strategic, body: {spec: {ephemeralContainers: [{name: e, image: a}]}}, compare: [kind]}
warn:
  - {<<: *label, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/warn: restricted, pod-security.kubernetes.io/warn-version: v1.30}}}}
  - *refused
  - {<<: *pod, set: {spec.securityContext.runAsUser: 0}}
workloads:
  - {<<: *label, body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}}}
  - *refused
  - {POST: apps/v1/deployments, body: {kind: Deployment, metadata: {name: a}, spec: *workload}, compare: [kind]}
  - {PATCH: apps/v1/deployments/a/scale, type: merge, body: {spec: {replicas: 2}}, compare: [kind]}
  - {POST: apps/v1/replicasets, body: {kind: ReplicaSet, metadata: {name: b}, spec: *workload}, compare: [kind]}
  - {AWAIT: apps/v1/replicasets/b, until: {status.conditions.0.type: ReplicaFailure, status.conditions.0.reason: FailedCreate}}
  - POST: batch/v1/cronjobs
    body: {kind: CronJob, metadata: {name: a}, spec: {schedule: "@yearly", jobTemplate: {spec: {template: *template}}}}
    set: {spec.jobTemplate.spec.template.spec.restartPolicy: Never}
    compare: [kind]
  - {GET: v1/pods, compare: [items]}
