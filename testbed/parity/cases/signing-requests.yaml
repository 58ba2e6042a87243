# CertificateSigningRequests. The reference has no signer, so issuing is left to the cluster tests.
.templates:
  # CN=ann and O=staff, then O=system:masters, then a self-signed certificate. Their keys were discarded.
  - &ann LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHZE1GRUNBUUF3SGpFTU1Bb0dBMVVFQXd3RFlXNXVNUTR3REFZRFZRUUtEQVZ6ZEdGbVpqQXFNQVVHQXl0bApjQU1oQUgrN2Nrb2VkeWQzL3RWdG0xTVo2ZTNwQ3VaSDJiSDdnb1QvZHo5dlF0QVJvQUF3QlFZREsyVndBMEVBCmlTMlRlSFhIK3V4MlFadUxTcEsyMHlLSm1HVDJmdEtzdWtVWHVjb0ZBczlRRU9waldpVUJoSEsrdHc5RVhDWEsKYkVmb3hnUUFOQmZUYmxCNDNBOTVEdz09Ci0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=
  - &master LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHbU1Gb0NBUUF3SnpFTU1Bb0dBMVVFQXd3RFlXNXVNUmN3RlFZRFZRUUtEQTV6ZVhOMFpXMDZiV0Z6ZEdWeQpjekFxTUFVR0F5dGxjQU1oQUtUSW82WW1KVlRHWThRWWxrcVFKc0QyYWtzQVZERnZ0dXl6K09qRlptazhvQUF3CkJRWURLMlZ3QTBFQWNQbmhlcWFyUWo0dWNma1B5MGFZcjVWOElZZGRQckJpOFhaMFo3ZVVxMWd4NjVhQ1lTbkkKc1NUdVlYTXRrMkxrSnZNbzlkdFlUUGRLOTZZUElLUTFEdz09Ci0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=
  - &certificate LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJMRENCMzZBREFnRUNBaFJGVTdyVDFMQWp4TTBHYktMNUpBRzBOQjlTR2pBRkJnTXJaWEF3RERFS01BZ0cKQTFVRUF3d0JZVEFlRncweU5qRXlNekF3T1RJMU5EVmFGdzB6TmpFeU1qY3dPVEkxTkRWYU1Bd3hDakFJQmdOVgpCQU1NQVdFd0tqQUZCZ01yWlhBRElRRDlORjA4ZTJHcXNrQ25TUmk4dXdtM1g5dVE0bWdsQ2twejUvOCthb3JDCkZhTlRNRkV3SFFZRFZSME9CQllFRko2YmtRWGpMVm80OGZ2aDAvOEZxNjlzKzZYYU1COEdBMVVkSXdRWU1CYUEKRko2YmtRWGpMVm80OGZ2aDAvOEZxNjlzKzZYYU1BOEdBMVVkRXdFQi93UUZNQU1CQWY4d0JRWURLMlZ3QTBFQQpHK2xFYUp0aU1wTEVFaHRwWXhBMUQwMXhQaXYzcm9jcjhkTGgrMU91VGtVQ1EyQzA4VGlIYmsyMEJKQ3VKNzlXCjFOYmtFYU10eHd3bXJJNEZTMmhOQXc9PQotLS0tLUVORCBDRVJUSUZJQ0FURS0tLS0tCg==
  - &object "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}"
  - &create
    POST: /apis/certificates.k8s.io/v1/certificatesigningrequests
    as: {user: ann, groups: ["system:masters"]}
    body:
      kind: CertificateSigningRequest
      metadata: {name: "${namespace}"}
      spec: {request: *ann, signerName: a.test/a, usages: [client auth], expirationSeconds: 7200}
    compare: [spec, status, metadata.generation]
  - &approval {PATCH: "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}/approval", type: merge, compare: [spec, status]}
  - &status {PATCH: "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}/status", type: merge, compare: [spec, status]}
  - &approved {type: Approved, status: "True", reason: A, message: a}
  - &approve {<<: *approval, body: {status: {conditions: [*approved]}}}
  - &issue {<<: *status, body: {status: {certificate: *certificate}}}
  - &invalid {status: 422, compare: [details.causes.0.field, details.causes.0.reason]}
  - &table
    GET: "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}?includeObject=None"
    headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}
    compare: [rows, columnDefinitions]
  - &role
    POST: /apis/rbac.authorization.k8s.io/v1/clusterroles
    body:
      kind: ClusterRole
      metadata: {name: "${namespace}"}
      rules:
        - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests/approval, certificatesigningrequests/status], verbs: [get, patch]}
        - {apiGroups: [certificates.k8s.io], resources: [signers], verbs: [approve, sign], resourceNames: [a.test/b]}
    compare: []
  - &binding
    POST: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings
    body: {kind: ClusterRoleBinding, metadata: {name: "${namespace}"}, roleRef: {kind: ClusterRole, name: "${namespace}"}, subjects: [{kind: User, name: "${namespace}"}]}
    compare: []
  - &user {as: {user: "${namespace}"}}
  - &bound {<<: *user, GET: "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}/status", retry: true, compare: []}

life-cycle:
  - {<<: *create, compare: null, set: {spec.username: bob, spec.uid: "1", spec.extra: {a: [b]}, status: {conditions: [*approved]}}}
  - *table
  - {<<: *approve, set: {metadata.annotations: {a: b}}, compare: [metadata.annotations, status]}
  - *issue
  - *table
  - {GET: "/apis/certificates.k8s.io/v1/certificatesigningrequests?fieldSelector=spec.signerName=a.test/none", compare: [items]}
  - {DELETE: *object, compare: []}
  - {GET: *object, status: 404}
spec-is-fixed:
  - *create
  - {PATCH: *object, type: merge, body: {spec: {username: bob}, status: {conditions: [*approved]}}, compare: [spec, status]}
  - {PATCH: *object, type: merge, body: {spec: {request: *master}}, compare: [spec]}
  - {<<: *approve, set: {spec.signerName: a.test/b, status.certificate: *certificate}}
denied-and-failed:
  - *create
  - {<<: *approval, body: {status: {conditions: [{type: Denied, status: "True"}]}}}
  - {<<: *status, type: json, body: [{op: add, path: /status/conditions/-, value: {type: Failed, status: "True"}}]}
  - *table
  - {<<: [*invalid, *approve]}
  - {<<: *approval, type: json, body: [{op: add, path: /status/conditions/-, value: *approved}], status: 422, compare: [reason]}
status-cannot-decide:
  - *create
  - {<<: [*invalid, *status], body: {status: {conditions: [*approved]}}}
  - *approve
  - {<<: *status, body: {status: {conditions: [{type: Approved, status: "True", reason: B}]}}}
  - {<<: [*invalid, *status], body: {status: {conditions: null}}}
conditions:
  - *create
  - {<<: [*invalid, *approval], body: {status: {conditions: [{type: Approved, status: "False"}]}}}
  - {<<: [*invalid, *approval], body: {status: {conditions: [{type: Approved}]}}}
  - {<<: [*invalid, *approval], body: {status: {conditions: [{status: "True"}]}}}
  - {<<: *approval, body: {status: {conditions: [{type: Other, status: Unknown}]}}}
  - {<<: *approval, body: {status: {conditions: []}}}
certificate:
  - *create
  - {<<: [*invalid, *status], body: {status: {certificate: YQ==}}}
  - {<<: [*invalid, *status], body: {status: {certificate: *ann}}}
  - *issue
  - {<<: [*invalid, *status], body: {status: {certificate: null}}}
invalid:
  - {<<: [*invalid, *create], set: {spec.request: YQ==}}
  - {<<: [*invalid, *create], set: {spec.request: *certificate}}
  - {<<: [*invalid, *create], set: {spec.signerName: null}}
  - {<<: [*invalid, *create], set: {spec.signerName: a/b}}
  - {<<: [*invalid, *create], set: {spec.signerName: kubernetes.io/legacy-unknown}}
  - {<<: [*invalid, *create], set: {spec.usages: []}}
  - {<<: [*invalid, *create], set: {spec.usages: [other]}}
  - {<<: [*invalid, *create], set: {spec.usages: [any, any]}}
  - {<<: [*invalid, *create], set: {spec.expirationSeconds: 599}}
masters: {<<: *create, set: {spec.request: *master, spec.signerName: kubernetes.io/kube-apiserver-client}, status: 403}
signer-permissions:
  - *create
  - *role
  - *binding
  - *bound
  - {<<: [*user, *approve], status: 403, compare: [reason]}
  - {<<: [*user, *issue], status: 403, compare: [reason]}
  - {<<: [*user, *status], body: {metadata: {annotations: {a: b}}}}
  - {PATCH: "/apis/rbac.authorization.k8s.io/v1/clusterroles/${namespace}", type: json, body: [{op: add, path: /rules/1/resourceNames/-, value: a.test/a}], compare: []}
  - {<<: [*user, *approve], retry: true}
  - {<<: [*user, *issue]}
domain-permission:
  - *create
  - {<<: *role, set: {rules.1.resourceNames: ["a.test/*"], rules.1.verbs: [approve]}}
  - *binding
  - *bound
  - {<<: [*user, *approve]}
  - {<<: [*user, *issue], status: 403, compare: [reason]}
apply:
  - *create
  - <<: *approval
    PATCH: "/apis/certificates.k8s.io/v1/certificatesigningrequests/${namespace}/approval?fieldManager=a"
    type: apply
    body: {kind: CertificateSigningRequest, metadata: {name: "${namespace}"}, status: {conditions: [*approved]}}
    compare: [spec, status, metadata.managedFields]
approver-role: {GET: "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:certificates.k8s.io:kube-apiserver-client-approver", compare: [rules]}
