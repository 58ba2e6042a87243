# Service account tokens, and the admission that mounts them.
.templates:
  - &request
    POST: v1/serviceaccounts/default/token
    body: {apiVersion: authentication.k8s.io/v1, kind: TokenRequest, spec: {}}
  - &review
    POST: /apis/authentication.k8s.io/v1/tokenreviews
    body: {kind: TokenReview, spec: {token: "${issued.status.token}"}}
    compare: [status.authenticated, status.audiences, status.user.username, status.user.groups]
  - &containers [{name: a, image: "a:1"}]
  - &pod
    POST: v1/pods
    body: {kind: Pod, metadata: {name: a}, spec: {schedulingGates: [{name: a.test/hold}], containers: *containers}}
    compare: [spec.serviceAccount, spec.serviceAccountName, spec.volumes, spec.containers.0.volumeMounts, spec.initContainers.0.volumeMounts]
  - &account {POST: v1/serviceaccounts, body: {kind: ServiceAccount, metadata: {name: a}, automountServiceAccountToken: false}}

request: [{<<: *request, save: issued}, *review]
audiences:
  - {<<: *request, set: {spec: {audiences: [a, b], expirationSeconds: 600}}, save: issued}
  - {<<: *review, set: {spec.audiences: [b, c]}}
  - *review
  - {GET: /api, as: {token: "${issued.status.token}"}, status: 401}
bound-to-pod:
  - *pod
  - {<<: *request, set: {spec.boundObjectRef: {apiVersion: v1, kind: Pod, name: a}}, save: issued}
  - {<<: *review, retry: true}
  - {<<: *request, set: {spec.boundObjectRef: {apiVersion: v1, kind: Pod, name: a, uid: other}}, status: 409, compare: [reason, details]}
  - *account
  - {<<: *request, POST: v1/serviceaccounts/a/token, set: {spec.boundObjectRef: {apiVersion: v1, kind: Pod, name: a}}, status: 400, compare: [reason]}
dry-run: {<<: *request, POST: "v1/serviceaccounts/default/token?dryRun=All"}
missing-account: {<<: *request, POST: v1/serviceaccounts/missing/token, status: 404}
missing-object: {<<: *request, set: {spec.boundObjectRef: {apiVersion: v1, kind: Secret, name: a}}, status: 404}
other-kind: {<<: *request, set: {spec.boundObjectRef: {apiVersion: v1, kind: ConfigMap, name: a}}, status: 400, compare: [reason]}
short-lifetime: {<<: *request, set: {spec.expirationSeconds: 599}, status: 422, compare: [reason, details.kind, details.causes.0.field]}
read: {GET: v1/serviceaccounts/default/token, status: 405, compare: [reason]}
review-nothing: {<<: *review, body: {kind: TokenReview, spec: {}}, status: 400, compare: [reason]}
review-invalid: {<<: *review, body: {kind: TokenReview, spec: {token: invalid}}}
issuer:
  - {<<: *request, save: issued}
  - {GET: /.well-known/openid-configuration, as: {token: "${issued.status.token}"}, compare: [issuer, response_types_supported, subject_types_supported]}
  - {GET: /openid/v1/jwks, as: {token: "${issued.status.token}"}, compare: [keys.0.use]}
  - {GET: /openid/v1/jwks, as: {user: ann}, status: 403, compare: [reason]}
init-container: {<<: *pod, set: {spec.initContainers: [{name: b, image: "a:1"}]}}
account-opts-out:
  - *account
  - {<<: *pod, set: {spec.serviceAccount: a}}
  - {<<: *pod, set: {metadata.name: b, spec.serviceAccountName: a, spec.automountServiceAccountToken: true}}
