# A dry run answers like the real write and stores nothing.
.templates:
  - &create {POST: v1/configmaps, body: {kind: ConfigMap, metadata: {name: a}, data: {k: v}}, save: a}
  - &dry {<<: *create, POST: "v1/configmaps?dryRun=All"}

create: [*dry, {GET: v1/configmaps/a, status: 404}]
create-existing: [*create, {<<: *dry, status: 409}]
create-in-missing-namespace: {<<: *create, POST: "/api/v1/namespaces/missing/configmaps?dryRun=All", status: 404}
change:
  - *create
  - {PUT: "v1/configmaps/a?dryRun=All", body: "${a}", set: {data.k: w}}
  - {PATCH: "v1/configmaps/a?dryRun=All", type: merge, body: {data: {k: w}}}
  - GET: v1/configmaps/a
delete:
  - *create
  - DELETE: v1/configmaps/a?dryRun=All
  - {DELETE: v1/configmaps/a, body: {dryRun: [All]}}
  - GET: v1/configmaps/a
service: {POST: "v1/services?dryRun=All", body: {kind: Service, metadata: {name: a}, spec: {ports: [{port: 80}]}}}
bad-value: {<<: *create, POST: "v1/configmaps?dryRun=Some", status: 422}
bad-value-of-delete:
  - *create
  - {DELETE: "v1/configmaps/a?dryRun=Some", status: 422}
  - {DELETE: v1/configmaps/a, body: {dryRun: [Some]}, status: 422}
  - GET: v1/configmaps/a
delete-with-finalizer:
  - {<<: *create, set: {metadata.finalizers: [a.test/a]}}
  - DELETE: v1/configmaps/a?dryRun=All
  - {DELETE: v1/configmaps/a, body: {dryRun: [All], preconditions: {uid: other}}, status: 409, compare: []}
  - GET: v1/configmaps/a
