# Server-side apply and managed fields. sequences.yaml has random sequences of writes.
.templates:
  - &map {kind: ConfigMap, metadata: {name: a}, data: {k: v}}
  - &a {PATCH: "v1/configmaps/a?fieldManager=a", type: apply, body: *map, save: a}
  - &b {<<: *a, PATCH: "v1/configmaps/a?fieldManager=b"}
  - &kubectl {<<: *a, PATCH: "v1/configmaps/a?fieldManager=kubectl"}
  - &create {POST: v1/configmaps, body: *map, save: a}
  - &merge {PATCH: v1/configmaps/a, type: merge}
  - &entry {manager: other, operation: Apply, apiVersion: v1, fieldsType: FieldsV1, fieldsV1: {"f:data": {"f:k": {}}}}
  - &containers [{name: a, image: "a:1"}]
  - &deployment
    PATCH: "apps/v1/deployments/a?fieldManager=a"
    type: apply
    body: {kind: Deployment, metadata: {name: a}, spec: {paused: true, selector: {matchLabels: {app: a}}, template: {metadata: {labels: {app: a}}, spec: {containers: *containers}}}}
    compare: &owned [spec, metadata.managedFields, metadata.generation, message, details]
  - &scale {PATCH: "apps/v1/deployments/a/scale?fieldManager=s", type: apply, body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: a}}, compare: [message, details]}
  - &service {PATCH: "v1/services/a?fieldManager=a", type: apply, body: {kind: Service, metadata: {name: a}, spec: {ports: [{port: 80}]}}}
  - &autoscaler
    type: apply
    body: {kind: HorizontalPodAutoscaler, metadata: {name: a}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}}
    compare: *owned

create-and-repeat: [{<<: *a, status: 201}, {<<: *a, status: 200}, {<<: *a, set: {metadata.creationTimestamp: null, data.l: w}}, *a]
yaml:
  - {<<: *a, body: "# comment\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n  labels:\ndata:\n  k: |\n    text\n  empty:\n"}
  - {<<: *a, body: "# comment\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n  labels:\ndata:\n  k: |\n    text\n  empty:\n"}
  - {<<: *a, body: "a: [", status: 400, compare: []}
conflict-and-force:
  - {<<: *a, set: {data.l: v}}
  - {<<: *merge, body: {data: {m: v}}}
  - {<<: *b, set: {data.k: w}, status: 409}
  - {<<: *b, set: {data: {k: w, l: w, m: w}}, status: 409}
  - {<<: *b, PATCH: "v1/configmaps/a?fieldManager=b&force=false", set: {data.k: w}, status: 409}
  - {<<: *b, PATCH: "v1/configmaps/a?fieldManager=b&force=true", set: {data: {k: w, l: w}}}
shared-ownership: [*a, *b, {<<: *a, set: {data: null}}, {<<: *b, set: {data: null}}]
dry-run:
  - {<<: *a, PATCH: "v1/configmaps/a?fieldManager=a&dryRun=All", status: 201}
  - {GET: v1/configmaps/a, status: 404}
  - *a
  - {<<: *b, PATCH: "v1/configmaps/a?fieldManager=b&dryRun=All", set: {data.k: w}, status: 409}
  - {<<: *b, PATCH: "v1/configmaps/a?fieldManager=b&dryRun=All", set: {data.l: w}}
  - GET: v1/configmaps/a
options:
  - {<<: *a, PATCH: v1/configmaps/a, status: 422}
  - {<<: *a, PATCH: "v1/configmaps/a?fieldManager=a%0A", status: 422, compare: [details.kind, details.causes.0.field]}
  - {<<: *create, POST: "v1/configmaps?fieldManager=0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0", status: 422}
  - {<<: *merge, PATCH: "v1/configmaps/a?force=true", body: {}, status: 422}
bad-configurations:
  - {<<: *a, set: {metadata.managedFields: [*entry]}, status: 400}
  - {<<: *a, set: {kind: Secret}, status: 400, compare: []}
  - {<<: *a, body: {metadata: {name: a}}, status: 400, compare: []}
  - {<<: *a, set: {metadata.name: b}, status: 400, compare: []}
  - {<<: *a, set: {metadata.name: null}, status: 400, compare: []}
  - {<<: *a, set: {metadata.namespace: other}, status: 400, compare: []}
  - {<<: *a, set: {metadata.uid: gone}, status: 409, compare: []}
  - {<<: *a, PATCH: "/api/v1/namespaces/missing/configmaps/a?fieldManager=a", status: 404}
  - {<<: *service, PATCH: "v1/services/a/status?fieldManager=a", status: 404}
untypable:
  - {<<: *a, set: {data.k: 1}, status: 500}
  - {<<: *a, set: {metadata.finalizers: [a.test/a, a.test/a]}, status: 500}
  - {<<: *a, PATCH: "v1/configmaps/a?fieldManager=a&fieldValidation=Strict", set: {odd: 1}, status: 500}
  - {<<: *a, set: {odd: 1}, status: 500}
preconditions:
  - {<<: *a, save: first}
  - {<<: *a, set: {data.k: w, metadata.resourceVersion: "${first.metadata.resourceVersion}"}}
  - {<<: *a, set: {metadata.resourceVersion: "${first.metadata.resourceVersion}"}, status: 409}
creation-needs-permission:
  - {POST: rbac.authorization.k8s.io/v1/roles, body: {kind: Role, metadata: {name: a}, rules: [{apiGroups: [""], resources: [configmaps], verbs: [patch]}]}}
  - {POST: rbac.authorization.k8s.io/v1/rolebindings, body: {kind: RoleBinding, metadata: {name: a}, roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: ann}]}}
  - *a
  - {<<: *a, as: {user: ann}, retry: true}
  - {<<: *a, PATCH: "v1/configmaps/b?fieldManager=a", set: {metadata.name: b}, as: {user: ann}, status: 403, compare: [reason, details]}
reset:
  - *create
  - {<<: *merge, body: {metadata: {managedFields: [{}]}}}
  - {<<: *merge, body: {data: {l: v}}}
  - {<<: *a, set: {data.k: w}, status: 409}
  - *a
  - {PUT: v1/configmaps/a, body: *map}
  - {PUT: v1/configmaps/a, body: *map, set: {metadata.managedFields: []}}
rewrite:
  - *a
  - {<<: *merge, body: {metadata: {managedFields: [*entry]}, data: {l: v}}}
  - {<<: *merge, body: {metadata: {managedFields: [{<<: *entry, fieldsV1: {odd: {}}}]}}}
  - {<<: *merge, body: {metadata: {managedFields: [{<<: *entry, operation: Odd}]}}}
  - {<<: *create, set: {metadata: {name: b, managedFields: [*entry]}, data: {l: v}}}
many-updaters:
  - {<<: *create, POST: "v1/configmaps?fieldManager=a"}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=b", body: {data: {b: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=c", body: {data: {c: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=d", body: {data: {d: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=e", body: {data: {e: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=f", body: {data: {f: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=g", body: {data: {g: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=h", body: {data: {h: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=i", body: {data: {i: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=j", body: {data: {j: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=l", body: {data: {l: v}}}
  - {<<: *merge, PATCH: "v1/configmaps/a?fieldManager=m", body: {data: {m: v}}}
from-client-side:
  - <<: *create
    set:
      data: {k: v, l: v}
      metadata.annotations: {kubectl.kubernetes.io/last-applied-configuration: '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":{"k":"v","l":"v"}}'}
  - {<<: *merge, body: {data: {l: edited}}}
  - {<<: *a, set: {data.k: w}, status: 409}
  - {<<: *kubectl, set: {data: {k: w, l: w}}, status: 409}
  - {<<: *kubectl, set: {data.k: w}}
repeated-keys-in-an-update:
  - {<<: *deployment, set: {spec.template.spec.containers.0.env: [{name: A, value: "1"}]}}
  - {PATCH: apps/v1/deployments/a, type: json, body: [{op: add, path: /spec/template/spec/containers/0/env/-, value: {name: A, value: "2"}}], compare: *owned}
  - {<<: *deployment, set: {spec.template.spec.containers.0.env: [{name: B, value: "1"}]}}
  - {<<: *deployment, PATCH: "apps/v1/deployments/a?fieldManager=a&force=true", set: {spec.template.spec.containers.0.env: [{name: A, value: "3"}]}}
scale:
  - {<<: *deployment, set: {spec.replicas: 1}}
  - {PATCH: apps/v1/deployments/a/scale, type: merge, body: {spec: {replicas: 2}}, compare: [spec]}
  - {<<: *deployment, set: {spec.replicas: 1}, status: 409}
  - *deployment
  - {<<: *scale, set: {spec.replicas: 3}, status: 409}
  - {<<: *scale, PATCH: "apps/v1/deployments/a/scale?fieldManager=s&force=true", set: {spec.replicas: 3}}
  - {GET: apps/v1/deployments/a, compare: *owned}
  - *scale
  - {GET: apps/v1/deployments/a, compare: *owned}
status:
  - {<<: *service, set: {status.conditions: [&condition {type: A, status: "True", reason: A, message: a, lastTransitionTime: "2020-01-01T00:00:00Z"}]}}
  - {<<: *service, PATCH: "v1/services/a/status?fieldManager=a", set: {spec.selector: {a: b}, status.conditions: [*condition]}}
  - {<<: *service, PATCH: "v1/services/a/status?fieldManager=a"}
older-version:
  - {<<: [{PATCH: "autoscaling/v1/horizontalpodautoscalers/a?fieldManager=a", set: {spec.targetCPUUtilizationPercentage: 50}}, *autoscaler]}
  - <<: *autoscaler
    PATCH: "autoscaling/v2/horizontalpodautoscalers/a?fieldManager=b"
    set: {spec.metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 60}}}]}
    status: 409
  - {PATCH: autoscaling/v1/horizontalpodautoscalers/a, type: merge, body: {spec: {targetCPUUtilizationPercentage: 70}}, compare: *owned}
  - {<<: *autoscaler, PATCH: "autoscaling/v2/horizontalpodautoscalers/a?fieldManager=a"}
