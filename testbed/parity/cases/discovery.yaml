# What the server says it serves.
version: {GET: /version, compare: [major, minor]}
core-versions: {GET: /api, compare: [kind, versions]}
groups: {GET: /apis}
group: {GET: /apis/apps}
core: {GET: /api/v1}
apps: {GET: /apis/apps/v1}
batch: {GET: /apis/batch/v1}
networking: {GET: /apis/networking.k8s.io/v1}
policy: {GET: /apis/policy/v1}
certificates: {GET: /apis/certificates.k8s.io/v1}
flow-control: {GET: /apis/flowcontrol.apiserver.k8s.io/v1}
dynamic-resources: {GET: /apis/resource.k8s.io/v1}
storage: {GET: /apis/storage.k8s.io/v1}
rbac: {GET: /apis/rbac.authorization.k8s.io/v1}
authentication: {GET: /apis/authentication.k8s.io/v1}
authorization: {GET: /apis/authorization.k8s.io/v1}
aggregated: {GET: /api, headers: {Accept: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"}}
unknown-group: {GET: /apis/a.test/v1, status: 404}
unknown-resource: {GET: v1/others, status: 404}
