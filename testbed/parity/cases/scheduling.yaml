# Priority classes and their admission, gates, and extended resources.
.templates:
  - &class {POST: /apis/scheduling.k8s.io/v1/priorityclasses, body: {kind: PriorityClass, metadata: {name: "${namespace}"}, value: 7}}
  - &change {PATCH: "/apis/scheduling.k8s.io/v1/priorityclasses/${namespace}", type: merge}
  - &pod
    POST: v1/pods
    body: {kind: Pod, metadata: {name: a}, spec: {schedulingGates: [{name: a.test/hold}], containers: [{name: a, image: "a:1"}]}}
    compare: [spec.priority, spec.priorityClassName, spec.preemptionPolicy]
  - &forbidden {status: 403, compare: [reason, details]}
  - &invalid {status: 422, compare: [reason, details.causes.0.field, details.causes.0.reason, details.causes.1.field]}
  - &patch {PATCH: v1/pods/a, type: merge, compare: [spec.priority, spec.preemptionPolicy, spec.nodeSelector, spec.affinity]}

class:
  - {<<: *class, set: {preemptionPolicy: Never}}
  - {<<: *pod, set: {spec.priorityClassName: "${namespace}"}, retry: true}
  - {<<: *patch, body: {spec: {priority: null, preemptionPolicy: null}}}
  - {<<: [*invalid, *patch], body: {spec: {priority: 8}}}
  - {<<: [*invalid, *change], body: {value: 8}}
  - {<<: [*invalid, *change], body: {preemptionPolicy: PreemptLowerPriority}}
  - {<<: *change, body: {description: a}}
class-without-value: [{<<: *class, body: {kind: PriorityClass, metadata: {name: "${namespace}"}}}]
default-class:
  - {<<: *class, set: {globalDefault: true}}
  - {<<: [*forbidden, *class], POST: "/apis/scheduling.k8s.io/v1/priorityclasses?dryRun=All", set: {metadata.name: "${namespace}-2", globalDefault: true}, retry: true}
  - *pod
  - {<<: *change, body: {globalDefault: null}}
  - {<<: *pod, set: {metadata.name: b, spec.priority: 0}, retry: true}
system-class:
  - {<<: *pod, set: {spec.priorityClassName: system-node-critical}}
  - {<<: *forbidden, DELETE: /apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical, compare: [reason]}
invalid-classes:
  - {<<: [*invalid, *class], set: {value: 1000000001}}
  - {<<: [*invalid, *class], set: {metadata.name: system-mine}}
  - {<<: [*invalid, *class], set: {preemptionPolicy: Sometimes}}
forbidden-pods:
  - {<<: [*forbidden, *pod], set: {spec.priorityClassName: missing}}
  - {<<: [*forbidden, *pod], set: {spec.priority: 5}}
  - {<<: [*forbidden, *pod], set: {spec.preemptionPolicy: Never}}
invalid-gates:
  - {<<: [*invalid, *pod], set: {spec.readinessGates: [{conditionType: "a b"}]}}
  - {<<: [*invalid, *pod], set: {spec.schedulingGates: [{name: "a b"}]}}
  - {<<: [*invalid, *pod], set: {spec.schedulingGates: [{name: a}, {name: a}]}}
  - {<<: [*invalid, *pod], set: {spec.nodeName: a}}
gated-pod:
  - {<<: *pod, set: {spec.nodeSelector: {a: b}}}
  - {<<: *patch, body: {spec: {nodeSelector: {c: d}}}}
  - {<<: *patch, body: {spec: {nodeSelector: {a: null}}}, status: 422, compare: [reason]}
  - <<: *patch
    body: {spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}}}}
  - {<<: *patch, body: {spec: {affinity: null}}, status: 422, compare: [reason]}
extended-resources:
  - {<<: *pod, set: {spec.containers.0.resources: {limits: {a.test/b: "2"}}}, compare: [spec.containers.0.resources]}
  - {<<: [*invalid, *pod], set: {spec.containers.0.resources: {requests: {a.test/b: "1"}}}}
  - {<<: [*invalid, *pod], set: {spec.containers.0.resources: {requests: {a.test/b: "1"}, limits: {a.test/b: "2"}}}}
  - {<<: [*invalid, *pod], set: {spec.containers.0.resources: {limits: {a.test/b: 500m}}}}
  - {<<: [*invalid, *pod], set: {spec.containers.0.resources: {limits: {gpu: "1"}}}, compare: [details.causes.0.field]}
node-resources:
  - {<<: *invalid, POST: /api/v1/nodes, body: {kind: Node, metadata: {name: "${namespace}"}, status: {capacity: {a.test/b: 500m}, allocatable: {a.test/b: "-1"}}}}
