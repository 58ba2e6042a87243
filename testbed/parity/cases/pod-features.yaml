# Resizing, RuntimeClasses, image volumes and hostnameOverride. No pod here is ever scheduled.
.templates:
  - &container {name: c, image: "a:1", resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: 200m, memory: 64Mi}}}
  - &spec {schedulingGates: [{name: a.test/hold}], automountServiceAccountToken: false, containers: [*container]}
  - &pod {POST: v1/pods, body: {kind: Pod, metadata: {name: a}, spec: *spec}, compare: [spec.containers]}
  - &resize {PATCH: v1/pods/a/resize, type: strategic, compare: [spec.containers, spec.initContainers, metadata.generation, metadata.labels]}
  - &invalid {<<: *resize, status: 422, compare: [reason, details.causes.0.field, details.causes.0.reason]}
  - &forbidden {<<: *resize, status: 403, retry: true, compare: [reason]}
  - &class
    POST: /apis/node.k8s.io/v1/runtimeclasses
    body:
      kind: RuntimeClass
      metadata: {name: "${namespace}"}
      handler: h
      overhead: {podFixed: {cpu: 50m, memory: 1Mi}}
      scheduling: {nodeSelector: {a: b}, tolerations: [{key: t, operator: Exists}]}
  - &classed {<<: *pod, body: {kind: Pod, metadata: {name: a}, spec: {<<: *spec, runtimeClassName: "${namespace}"}}, compare: [spec.overhead, spec.nodeSelector]}
  - &refused {<<: *classed, status: 403, compare: [reason]}
  - &used {GET: v1/resourcequotas/q, compare: [status]}
  - &quota {POST: v1/resourcequotas, body: {kind: ResourceQuota, metadata: {name: q}, spec: {hard: {requests.cpu: 300m, limits.cpu: "9"}}}, compare: [spec]}
  - &counted {AWAIT: v1/resourcequotas/q, until: {status.used: {requests.cpu: "0", limits.cpu: "0"}}}

resize:
  - *pod
  - {<<: *resize, set: {spec.containers: [{name: c, resources: {requests: {cpu: "0.15"}}}]}}
  - {<<: *resize, set: {spec.containers: [{name: c, image: "b:1"}], spec.activeDeadlineSeconds: 5, metadata.labels: {a: b}}}
  - {<<: *resize, type: json, body: [{op: replace, path: /spec/containers/0/resources/limits/memory, value: 1Gi}]}
  - {GET: v1/pods/a/resize, save: pod, compare: [kind, spec.containers]}
  - {PUT: v1/pods/a/resize, body: "${pod}", set: {spec.containers.0.resources.limits.cpu: "1"}, compare: [spec.containers, metadata.generation]}
  - {PUT: v1/pods/a/resize, body: "${pod}", status: 409, compare: [reason]}
  - {<<: *resize, PATCH: "v1/pods/a/resize?dryRun=All", set: {spec.containers: [{name: c, resources: {limits: {cpu: "2"}}}]}}
  - {<<: *invalid, PATCH: v1/pods/a, set: {spec.containers: [{name: c, resources: {limits: {cpu: "2"}}}]}}
  - {GET: v1/pods/a, compare: [spec.containers, metadata.generation]}

resize-ownership:
  - *pod
  - {<<: *resize, PATCH: "v1/pods/a/resize?fieldManager=m", set: {spec.containers: [{name: c, image: "b:1", resources: {limits: {cpu: "2"}}}]}, compare: [metadata.managedFields]}
  - PATCH: v1/pods/a/resize?fieldManager=n&force=true
    type: apply
    body: {kind: Pod, metadata: {name: a}, spec: {containers: [{name: c, resources: {limits: {memory: 1Gi}}}]}}
    compare: [spec.containers]

resize-validation:
  - {<<: *pod, set: {spec.initContainers: [{<<: *container, name: once}, {<<: *container, name: sidecar, restartPolicy: Always}]}}
  - {<<: *invalid, set: {spec.containers: [{name: c, resources: {requests: {cpu: "1"}}}]}}
  - {<<: *invalid, set: {spec.containers: [{name: c, resources: {limits: {cpu: null}}}]}}
  - {<<: *invalid, set: {spec.containers: [{name: c, resources: {requests: {ephemeral-storage: 1Gi}}}]}}
  - {<<: *invalid, set: {spec.containers: [{name: d, image: "a:1"}]}}
  - {<<: *invalid, type: json, body: [{op: replace, path: /spec/containers/0/name, value: d}]}
  - {<<: *invalid, set: {spec.initContainers: [{name: once, resources: {limits: {cpu: "1"}}}]}}
  - {<<: *resize, set: {spec.initContainers: [{name: sidecar, resources: {limits: {cpu: "1"}}}]}}

resize-qos:
  - *pod
  - {<<: *invalid, set: {spec.containers: [{name: c, resources: {requests: {cpu: 200m}}}]}}

resize-policy:
  - {<<: *pod, set: {spec.containers.0.resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]}}
  - {<<: *invalid, set: {spec.containers: [{name: c, resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]}]}}
  - {<<: *invalid, set: {spec.containers: [{name: c, resizePolicy: [{resourceName: disk, restartPolicy: NotRequired}]}]}}

resize-unsupported-node:
  - *pod
  - {PATCH: v1/pods/a/status, type: merge, set: {status.containerStatuses: [{name: c, image: a, imageID: a, ready: true, restartCount: 0, state: {running: {}}}]}, compare: [kind]}
  - {<<: *invalid, set: {spec.containers: [{name: c, resources: {limits: {cpu: "1"}}}]}, compare: [message]}

resize-quota:
  - *quota
  - *counted
  - *pod
  - {<<: *resize, set: {spec.containers: [{name: c, resources: {requests: {cpu: 250m}, limits: {cpu: "1"}}}]}}
  - *used
  - {<<: *forbidden, set: {spec.containers: [{name: c, resources: {requests: {cpu: 400m}}}]}, compare: [message]}

resize-limit-range:
  - *pod
  - {POST: v1/limitranges, body: {kind: LimitRange, metadata: {name: l}, spec: {limits: [{type: Container, max: {cpu: "1"}}]}}, compare: [kind]}
  - {<<: *forbidden, PATCH: "v1/pods/a/resize?dryRun=All", set: {spec.containers: [{name: c, resources: {limits: {cpu: "2"}}}]}}

resize-default-roles:
  - *pod
  - {POST: rbac.authorization.k8s.io/v1/rolebindings, body: {kind: RoleBinding, metadata: {name: ann}, roleRef: {kind: ClusterRole, name: admin}, subjects: [{kind: User, name: ann}]}, compare: [kind]}
  - {GET: v1/pods/a, as: {user: ann}, retry: true, compare: [kind]}
  - {<<: *forbidden, as: {user: ann}, set: {spec.containers: [{name: c, resources: {limits: {cpu: "2"}}}]}}

runtime-class:
  - *refused
  - *quota
  - *counted
  - *class
  - {<<: *refused, set: {spec.overhead: {cpu: "1"}}}
  - {<<: *refused, set: {spec.nodeSelector: {a: c}}}
  - {<<: *classed, set: {spec.nodeSelector: {c: d}}}
  - *used
  - {DELETE: "/apis/node.k8s.io/v1/runtimeclasses/${namespace}", compare: [status]}
  - {PATCH: v1/pods/a, type: merge, set: {metadata.labels: {a: b}}, compare: [spec.overhead]}

runtime-class-of-a-workload:
  - POST: apps/v1/replicasets
    body: {kind: ReplicaSet, metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {<<: *spec, runtimeClassName: "${namespace}"}}}}
    compare: [spec.template.spec.runtimeClassName]
  - {AWAIT: apps/v1/replicasets/a, until: {status.conditions.0.reason: FailedCreate}}
  - *class
  - {AWAIT: apps/v1/replicasets/a, until: {status.replicas: 1}}
  - {GET: v1/pods, compare: [items.0.spec.overhead, items.0.spec.nodeSelector]}

image-volumes:
  - {PATCH: "/api/v1/namespaces/${namespace}", type: merge, set: {metadata.labels: {pod-security.kubernetes.io/enforce: restricted}}, compare: [kind]}
  - <<: *pod
    set:
      spec.volumes: [{name: a, image: {reference: "a:1"}}, {name: b, image: {reference: a}}, {name: c, image: {reference: a, pullPolicy: Never}}]
      spec.containers.0.volumeMounts: [{name: a, mountPath: /a, subPath: b}]
      spec.containers.0.securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
    compare: [spec.volumes, spec.containers]

hostname-override:
  - {<<: *pod, set: {spec.hostnameOverride: a.example.test}, compare: [spec.hostnameOverride]}
  - {<<: *invalid, PATCH: v1/pods/a, set: {spec.hostnameOverride: b}}
