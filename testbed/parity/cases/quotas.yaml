# ResourceQuotas and LimitRanges. No pod here is ever scheduled.
.templates:
  - &quota {POST: v1/resourcequotas, body: {kind: ResourceQuota, metadata: {name: q}, spec: {hard: {pods: "1"}}}, compare: [spec, status]}
  - &counted {AWAIT: v1/resourcequotas/q, until: {status.used.pods: "0"}}
  - &status {GET: v1/resourcequotas/q, compare: [status]}
  - &spec {schedulingGates: [{name: never}], containers: [{name: c, image: a}]}
  - &pod {POST: v1/pods, body: {kind: Pod, metadata: {name: a}, spec: *spec}, compare: [message]}
  - &refused {<<: *pod, status: 403}
  - &invalid {status: 422, compare: [reason, details.causes.0.field, details.causes.0.reason]}
  - &range {POST: v1/limitranges, body: {kind: LimitRange, metadata: {name: l}, spec: {limits: []}}, compare: [spec]}
  - &outside {<<: *pod, POST: "v1/pods?dryRun=All", status: 403, retry: true, compare: [reason]}
  - &claim
    POST: v1/persistentvolumeclaims
    body: {kind: PersistentVolumeClaim, metadata: {name: a}, spec: {storageClassName: gold, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    compare: [message]
  - &service {POST: v1/services, body: {kind: Service, metadata: {name: a}, spec: {type: NodePort, ports: [{name: a, port: 80}]}}, compare: [message]}

compute:
  - {<<: *quota, set: {spec.hard: {pods: "5", cpu: "1", requests.memory: 1Gi, limits.memory: 2Gi, requests.example.com/dongle: "2"}}}
  - *counted
  - *refused
  - &sized {<<: *pod, set: {spec.containers.0.resources: {requests: {cpu: 600m, memory: 768Mi}, limits: {memory: 1Gi, example.com/dongle: "1"}}}}
  - *status
  - {GET: v1/resourcequotas/q, headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}, compare: [rows.0.cells]}
  - {<<: *sized, body: {kind: Pod, metadata: {name: b}, spec: *spec}, status: 403}
  - {PATCH: v1/pods/a/status, type: merge, body: {status: {phase: Succeeded}}, compare: [status.phase]}
  - *counted
  - *status

counts:
  - {<<: *quota, set: {spec.hard: {pods: "1", secrets: "1", configmaps: "1", count/deployments.apps: "0", resourcequotas: "3"}}}
  - {AWAIT: v1/resourcequotas/q, until: {status.used.resourcequotas: "1"}}
  - {POST: v1/secrets, body: {kind: Secret, metadata: {name: a}}, compare: [kind]}
  - {POST: v1/secrets, body: {kind: Secret, metadata: {name: b}}, status: 403}
  - {PATCH: v1/secrets/a, type: merge, body: {metadata: {labels: {a: b}}}, compare: [kind]}
  - {POST: v1/configmaps, body: {kind: ConfigMap, metadata: {name: a}}, status: 403}
  - {POST: apps/v1/deployments, body: {kind: Deployment, metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: *spec}}}, status: 403}
  - {<<: *pod, POST: "v1/pods?dryRun=All"}
  - *status
  - {DELETE: v1/secrets/a, compare: [status]}
  - {AWAIT: v1/resourcequotas/q, until: {status.used.secrets: "0"}}

storage-and-services:
  - {<<: *quota, set: {spec.hard: {pods: "1", requests.storage: 5Gi, persistentvolumeclaims: "3", gold.storageclass.storage.k8s.io/requests.storage: 1Gi, services: "5", services.nodeports: "1", services.loadbalancers: "0"}}}
  - *counted
  - *claim
  - {<<: *claim, set: {metadata.name: b}, status: 403}
  - {<<: *claim, set: {metadata.name: c, spec.storageClassName: silver}}
  - *service
  - {<<: *service, set: {metadata.name: b}, status: 403}
  - {PATCH: v1/services/a, type: merge, body: {spec: {type: LoadBalancer}}, status: 403}
  - *status

scopes:
  - {<<: *quota, set: {spec.scopes: [BestEffort, NotTerminating]}}
  - {<<: *quota, set: {metadata.name: class, spec.hard.pods: "0", spec.scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]}}}
  - {<<: *quota, set: {metadata.name: affinity, spec.hard.pods: "0", spec.scopes: [CrossNamespacePodAffinity]}}
  - *counted
  - {<<: *counted, AWAIT: v1/resourcequotas/class}
  - {<<: *counted, AWAIT: v1/resourcequotas/affinity}
  - {<<: *refused, set: {spec.priorityClassName: system-node-critical}}
  - {<<: *refused, set: {spec.affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: a, namespaces: [b], labelSelector: {}}]}}}}
  - *pod
  - {<<: *refused, set: {metadata.name: b}}
  - {<<: *pod, set: {metadata.name: c, spec.activeDeadlineSeconds: 600}}
  - {<<: *pod, set: {metadata.name: d, spec.containers.0.resources: {requests: {cpu: 1m}}}}
  - *status
  - {<<: *invalid, PATCH: v1/resourcequotas/q, type: merge, body: {spec: {scopes: [BestEffort]}}}

controllers:
  - *quota
  - *counted
  - {POST: apps/v1/replicasets, body: {kind: ReplicaSet, metadata: {name: a}, spec: {replicas: 2, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: *spec}}}, compare: [kind]}
  - {AWAIT: apps/v1/replicasets/a, until: {status.replicas: 1, status.conditions.0.reason: FailedCreate}}
  - *status

validation:
  - {<<: [*invalid, *quota], set: {spec.hard: {gadgets: "1"}}}
  - {<<: [*invalid, *quota], set: {spec.hard: {pods: "-1"}}}
  - {<<: [*invalid, *quota], set: {spec.hard: {pods: 500m}}}
  - {<<: [*invalid, *quota], set: {spec.scopes: [Other]}}
  - {<<: [*invalid, *quota], set: {spec.scopes: [BestEffort, NotBestEffort]}}
  - {<<: [*invalid, *quota], set: {spec.hard: {cpu: "1"}, spec.scopes: [BestEffort]}}
  - {<<: [*invalid, *quota], set: {spec.scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In}]}}}
  - {<<: [*invalid, *range], set: {spec.limits: [{type: Node}]}}
  - {<<: [*invalid, *range], set: {spec.limits: [{type: Pod, default: {cpu: "1"}}]}}
  - {<<: [*invalid, *range], set: {spec.limits: [{type: Pod, min: {cpu: "2"}, max: {cpu: "1"}}]}}
  - {<<: [*invalid, *range], set: {spec.limits: [{type: Container, default: {cpu: "1"}, defaultRequest: {cpu: "2"}}]}}
  - {<<: [*invalid, *range], set: {spec.limits: [{type: PersistentVolumeClaim}]}}

limit-ranges:
  - <<: *range
    set:
      spec.limits:
        - {type: Container, min: {cpu: 50m}, max: {cpu: "1", memory: 1Gi}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: "4"}}
        - {type: Pod, max: {cpu: 1500m}}
        - {type: PersistentVolumeClaim, min: {storage: 2Gi}}
  - {<<: *outside, set: {spec.containers.0.resources: {limits: {cpu: "2"}}}}
  - {<<: *outside, set: {spec.containers.0.resources: {requests: {cpu: 10m}, limits: {cpu: 10m}}}}
  - {<<: *outside, set: {spec.containers.0.resources: {requests: {cpu: 100m}}}}
  - {<<: *outside, set: {spec.containers: [{name: a, image: a}, {name: b, image: a}]}}
  - {<<: *claim, status: 403, compare: [reason]}
  - &defaulted {<<: *pod, set: {spec.initContainers: [{name: i, image: a}]}, compare: [metadata.annotations, spec.containers.0.resources, spec.initContainers.0.resources, status.qosClass]}
  - {<<: *defaulted, set: {metadata.name: b, spec.containers.0.resources: {limits: {cpu: 300m}}}}
