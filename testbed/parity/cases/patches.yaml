# The patch types. Patches of the Deployment are dry runs, so that its controller has nothing to react to.
.templates:
  - &create {POST: v1/configmaps, body: {kind: ConfigMap, metadata: {name: a, finalizers: [a.test/a]}, data: {a: "1", b: "2"}}}
  - &json {PATCH: v1/configmaps/a, type: json}
  - &deployment
    POST: apps/v1/deployments
    body:
      kind: Deployment
      metadata: {name: a}
      spec:
        replicas: 0
        selector: {matchLabels: {app: a}}
        template:
          metadata: {labels: {app: a}}
          spec: {containers: [{name: a, image: "a:1", args: [x], env: [{name: A, value: "1"}, {name: B, value: "2"}]}]}
  - &strategic {PATCH: "apps/v1/deployments/a?dryRun=All", type: strategic, compare: [spec, metadata.generation]}

merge: [*create, {PATCH: v1/configmaps/a, type: merge, body: {metadata: {finalizers: [a.test/b]}, data: {a: null, c: "3"}}}]
json:
  - *create
  - <<: *json
    body: [{op: test, path: /data/a, value: "1"}, {op: move, from: /data/a, path: /data/c}, {op: add, path: /metadata/finalizers/-, value: a.test/b}]
json-failed-test: [*create, {<<: *json, body: [{op: test, path: /data/a, value: "2"}], status: 422}]
json-missing-path: [*create, {<<: *json, body: [{op: remove, path: /data/z}], status: 422}]
json-beyond-the-standard:
  - *create
  - {<<: *json, body: [{op: replace, path: /data/c, value: "3"}]}
  - {<<: *json, body: [{op: test, path: /data/z, value: null}, {op: add, path: /metadata/labels}]}
  - {<<: *json, body: [{op: add, path: /metadata/finalizers/-1, value: a.test/b}, {op: add, path: /metadata/finalizers/-3, value: a.test/c}]}
  - {<<: *json, body: [{op: replace, path: /metadata/finalizers/-1, value: a.test/d}, {op: remove, path: /metadata/finalizers/-3}]}
  - {<<: *json, body: [{op: copy, from: /data/z, path: /metadata/labels}, {op: copy, from: /metadata/finalizers/-1, path: /data/d}]}
  - {<<: *json, body: "null"}
json-errors:
  - *create
  - &json-error {<<: *json, body: [{op: replace, path: /none/a, value: a}], status: 422, compare: [reason]}
  - {<<: *json-error, body: [{op: replace, path: /metadata/finalizers/1, value: a.test/b}]}
  - {<<: *json-error, body: [{op: add, path: /metadata/finalizers/-3, value: a.test/b}]}
  - {<<: *json-error, body: [{op: move, from: /data/z, path: /data/y}]}
  - {<<: *json-error, body: [{op: move, path: /data/y}]}
  - {<<: *json-error, body: [{op: other, path: /data/a}]}
  - {<<: *json-error, body: [{op: add, path: data, value: a}]}
  - {<<: *json-error, body: [{op: add, path: 1}], status: 400}
json-not-a-list: [*create, {<<: *json, body: {data: {}}, status: 400}]
wrong-type: [*create, {PATCH: v1/configmaps/a, type: merge, body: {data: {a: 1}}, status: 422}]
rename: [*create, {PATCH: v1/configmaps/a, type: merge, body: {metadata: {name: b}}, status: 400}]
unsupported-type: [*create, {PATCH: v1/configmaps/a, body: {}, status: 415}]
missing-object: {PATCH: v1/configmaps/a, type: merge, body: {}, status: 404}
strategic-primitives:
  - *create
  - {PATCH: v1/configmaps/a, type: strategic, body: {metadata: {finalizers: [a.test/b]}}}
  - {PATCH: v1/configmaps/a, type: strategic, body: {metadata: {$deleteFromPrimitiveList/finalizers: [a.test/a]}}}
  - {PATCH: v1/configmaps/a, type: strategic, body: {data: {$patch: replace, z: "9"}}}
strategic-lists:
  - *deployment
  - {<<: *strategic, set: {spec.template.spec.containers: [{name: a, image: "a:2", args: [z]}]}}
  - {<<: *strategic, set: {spec.template.spec.containers: [{name: new, image: "b:1"}]}}
  - {<<: *strategic, set: {spec.template.spec.containers: [{name: a, env: [{name: A, $patch: delete}]}]}}
  - {<<: *strategic, set: {spec.template.spec.containers: [{name: a, $setElementOrder/env: [{name: B}, {name: A}]}]}}
  - {<<: *strategic, set: {spec.strategy: {$retainKeys: [type], type: Recreate}}}
  - {<<: *strategic, set: {spec.template.spec.containers: [{image: "a:2"}]}, status: 500}
