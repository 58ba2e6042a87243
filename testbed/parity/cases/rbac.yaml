# Roles, bindings, impersonation and access reviews.
.templates:
  - &admin
    POST: rbac.authorization.k8s.io/v1/rolebindings
    body: {kind: RoleBinding, metadata: {name: ann}, roleRef: {kind: Role, name: ann}, subjects: [{kind: User, name: ann}]}
  - &role
    POST: rbac.authorization.k8s.io/v1/roles
    body:
      kind: Role
      metadata: {name: ann}
      rules:
        - {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [create, patch]}
        - {apiGroups: [""], resources: [configmaps], resourceNames: [a], verbs: [get, list]}
        - {apiGroups: [""], resources: [serviceaccounts], verbs: [impersonate]}
        - {apiGroups: [apps], resources: ["*/scale"], verbs: [get]}
        - {apiGroups: [authorization.k8s.io], resources: [localsubjectaccessreviews], verbs: [create]}
  - &granted {GET: v1/configmaps/a, as: {user: ann}, status: 404, retry: true}
  - &review
    POST: /apis/authorization.k8s.io/v1/subjectaccessreviews
    body:
      kind: SubjectAccessReview
      spec: {user: ann, resourceAttributes: {verb: get, resource: configmaps, name: a, namespace: "${namespace}"}}
    compare: [status.allowed]
  - &grant
    POST: rbac.authorization.k8s.io/v1/roles
    as: {user: ann}
    body: {kind: Role, metadata: {name: b}, rules: [{apiGroups: [""], resources: [configmaps], resourceNames: [a], verbs: [get]}]}

names-and-subresources:
  - *role
  - *admin
  - *granted
  - {GET: v1/configmaps/b, as: {user: ann}, status: 403}
  - {GET: v1/configmaps, as: {user: ann}, status: 403}
  - {GET: "v1/configmaps?fieldSelector=metadata.name=a", as: {user: ann}}
  - {GET: /api/v1/configmaps, as: {user: ann}, status: 403}
  - {GET: apps/v1/deployments/a/scale, as: {user: ann}, status: 404}
  - {GET: apps/v1/deployments/a, as: {user: ann}, status: 403}
  - {GET: v1/pods/a/log, as: {user: ann}, status: 403}
  - {DELETE: v1/configmaps, as: {user: ann}, status: 403}
  - {GET: "/api/v1/namespaces/${namespace}", as: {user: ann}, status: 403}
urls:
  - {GET: /version, as: {user: ann}, compare: [major]}
  - {GET: /metrics, as: {user: ann}, status: 403}
  - {POST: /version, as: {user: ann}, status: 403}
escalation:
  - *role
  - *admin
  - *granted
  - *grant
  - {<<: *grant, set: {metadata.name: c, rules: [{apiGroups: [""], resources: [configmaps], verbs: [get]}]}, status: 403}
  - {<<: *admin, as: {user: ann}, set: {metadata.name: b, roleRef.name: b}}
  - {<<: *admin, as: {user: ann}, set: {metadata.name: c, roleRef.kind: ClusterRole, roleRef.name: cluster-admin}, status: 403}
  - {<<: *admin, as: {user: ann}, set: {metadata.name: d, roleRef.name: missing}, status: 404}
reviews:
  - *role
  - *admin
  - *granted
  - *review
  - {<<: *review, set: {spec.user: bob}}
  - {<<: *review, as: {user: ann}, status: 403, compare: [message]}
  - {<<: *review, POST: authorization.k8s.io/v1/localsubjectaccessreviews, as: {user: ann}, set: {kind: LocalSubjectAccessReview}}
invalid-bindings:
  - {<<: *admin, set: {roleRef.kind: Robot}, status: 422}
  - {<<: *admin, set: {subjects: [{kind: Robot, name: a}]}, status: 422}
default-bindings:
  - {GET: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings/cluster-admin, compare: [roleRef, subjects]}
  - {GET: /apis/rbac.authorization.k8s.io/v1/clusterroles/admin, compare: [aggregationRule]}
  - {GET: /apis/rbac.authorization.k8s.io/v1/clusterroles/system:basic-user, compare: [rules]}
  - {GET: /apis/rbac.authorization.k8s.io/v1/clusterroles/system:auth-delegator, compare: [rules]}
