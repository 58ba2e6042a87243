# Create, read, list, update, watch and delete.
.templates:
  - &create {POST: v1/configmaps, body: {kind: ConfigMap, metadata: {name: a, labels: {app: a}}, data: {k: v}}, save: a}

lifecycle:
  - *create
  - GET: v1/configmaps/a
  - GET: v1/configmaps?labelSelector=app
  - {PUT: v1/configmaps/a, body: "${a}", set: {data.k: w}}
  - DELETE: v1/configmaps/a
  - {GET: v1/configmaps/a, status: 404}
new-namespace:
  - GET: /api/v1/namespaces/${namespace}
  - GET: v1/serviceaccounts/default
empty-list: {GET: v1/secrets}
list-in-missing-namespace: {GET: /api/v1/namespaces/missing/secrets}
create-in-missing-namespace: {<<: *create, POST: /api/v1/namespaces/missing/configmaps, status: 404}
missing-object:
  - {GET: apps/v1/deployments/a, status: 404}
  - {DELETE: v1/configmaps/a, status: 404}
  - {PUT: v1/configmaps/a, body: {kind: ConfigMap, metadata: {name: a}}, status: 404}
created-by-an-update: {PUT: coordination.k8s.io/v1/leases/a, body: {kind: Lease, metadata: {name: a}}, compare: []}
generated-name: {<<: *create, set: {metadata: {generateName: a-}}}
server-owned-metadata:
  <<: *create
  set: {metadata.uid: 11111111-1111-1111-1111-111111111111, metadata.creationTimestamp: "2020-01-01T00:00:00Z"}
without-kind: {<<: *create, set: {kind: null}}
wrong-kind: {<<: *create, set: {kind: Secret, data: null}, status: 400}
wrong-namespace: {<<: *create, set: {metadata.namespace: default}, status: 400}
wrong-name:
  - *create
  - {PUT: v1/configmaps/a, body: "${a}", set: {metadata.name: b}, status: 400}
unchanged-update:
  - *create
  - {PUT: v1/configmaps/a, body: "${a}"}
unconditional-update:
  - *create
  - {PUT: v1/configmaps/a, body: {kind: ConfigMap, metadata: {name: a}, data: {other: v}}}
finalizer:
  - {<<: *create, set: {metadata.finalizers: [a.test/hold]}}
  - DELETE: v1/configmaps/a
  - {PATCH: v1/configmaps/a, type: merge, body: {metadata: {finalizers: null}}}
  - {GET: v1/configmaps/a, status: 404}
finalizer-added-during-deletion:
  - {<<: *create, set: {metadata.finalizers: [a.test/hold]}}
  - DELETE: v1/configmaps/a
  - {PATCH: v1/configmaps/a, type: merge, body: {metadata: {finalizers: [a.test/hold, a.test/more]}}, status: 422}
garbage-collection:
  - *create
  - {<<: *create, set: {metadata: {name: b, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: a, uid: "${a.metadata.uid}"}]}}}
  - DELETE: v1/configmaps/a
  - {AWAIT: v1/configmaps/b, until: gone}
delete-collection:
  - *create
  - {<<: *create, set: {metadata: {name: b}}}
  - DELETE: v1/configmaps?labelSelector=app
  - GET: v1/configmaps/b
delete-namespace:
  - DELETE: /api/v1/namespaces/${namespace}
delete-default-namespace: {DELETE: "/api/v1/namespaces/default?dryRun=All", status: 403}
watch:
  - *create
  - {GET: "v1/configmaps?watch=true&labelSelector=app", events: 1}
  - {PATCH: v1/configmaps/a, type: merge, body: {data: {k: w}}}
  - DELETE: v1/configmaps/a
  - {GET: "v1/configmaps?watch=true&labelSelector=app&resourceVersion=${a.metadata.resourceVersion}", events: 2}
yaml-body: {POST: v1/configmaps, type: application/yaml, body: "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n"}
broken-json: {POST: v1/configmaps, body: '{"kind":', status: 400}
unsupported-content-type: {<<: *create, type: text/plain, status: 415}
unsupported-accept: {GET: v1/secrets, headers: {Accept: text/html}, status: 406}
unsupported-method: {PUT: v1/configmaps, body: {kind: ConfigMap}, status: 405}
