# Where skein differs from kube-apiserver on purpose. Each line is `TOPIC/CASE#STEP PATH: SKEIN != REFERENCE`.

- reason: skein words its own messages. The status, reason and field, which programs read, are still compared.
  differences: |
    conflicts/other-uid#2 body.message: "*" != "*"
    conflicts/delete-preconditions#3 body.message: "*" != "*"
    conflicts/delete-preconditions#4 body.message: "*" != "*"
    lists/bad-label-selector#1 body.message: "*" != "*"
    lists/bad-field-selector#1 body.message: "*" != "*"
    lists/bad-continue#1 body.message: "*" != "*"
    lists/bad-limit#1 body.message: "*" != "*"
    objects/wrong-kind#1 body.message: "*" != "*"
    objects/wrong-namespace#1 body.message: "*" != "*"
    objects/broken-json#1 body.message: "*" != "*"
    objects/unsupported-accept#1 body.message: "*" != "*"
    patches/json-not-a-list#2 body.message: "*" != "*"
    patches/unsupported-type#2 body.message: "*" != "*"
    validation/wrong-type#1 body.message: "*" != "*"
    validation/secret-not-base64#1 body.message: "*" != "*"
    validation/pod-bad-quantity#1 body.message: "*" != "*"
    conflicts/allocations-are-exclusive#2 body*.message: "*" != "*"
    subresources/pod-update#3 body*.message: "*" != "*"
    validation/bad-name#1 body*.message: "*" != "*"
    validation/bad-label-key#1 body*.message: "*" != "*"
    validation/bad-label-value#1 body*.message: "*" != "*"
    validation/bad-annotation-key#1 body*.message: "*" != "*"
    validation/bad-data-key#1 body*.message: "*" != "*"
    validation/namespace-with-dot#1 body*.message: "*" != "*"
    validation/cron-schedule#1 body*.message: "*" != "*"
    validation/cron-time-zone#1 body*.message: "*" != "*"
    validation/service-unnamed-ports#1 body*.message: "*" != "*"
    validation/service-address-range#1 body*.message: "*" != "*"
    validation/policy-bad-cidr#1 body*.message: "*" != "*"
    validation/budget-both-bounds#1 body*.message: "*" != "*"
    validation/role-without-verbs#1 body*.message: "*" != "*"
    validation/pod-several-mistakes#1 body.details.causes[metadata.name].message: "*" != "*"
    conflicts/immutable-priority#2 body*.message: "*" != "*"
    conflicts/immutable-role-ref#2 body*.message: "*" != "*"
    custom-resources/* body*.message: "*" != "*"
    rbac/escalation#* body.message: "*" != "*"
    rbac/invalid-bindings#* body.message: "RoleBinding *" != "RoleBinding.rbac*"
    access/admin#2 body.status.reason: "administrators have full access" != absent

- reason: A pod whose service account is missing is admitted with a warning, as it always was, and gets its token later.
  differences: |
    validation/pod-missing-service-account#1 status: 201 != 403

- reason: Health checks ignore credentials, so that they cannot fail because of them.
  differences: |
    access/invalid-token#2 status: 200 != 401

- reason: Each server has its own administrator's certificate.
  differences: |
    access/admin#1 body.status.userInfo.extra.*: "X509SHA256=*" != "X509SHA256=*"

- reason: The metrics API is built in, as in k3s.
  differences: |
    discovery/groups#1 body.groups[metrics.k8s.io]: {*} != absent

- reason: Anonymous clients get only the health endpoints, as in k3s.
  differences: |
    access/anonymous-version#1 status: 401 != 200
    access/anonymous-discovery#1 status: 401 != 403
    access/anonymous-read#1 status: 401 != 403
    access/anonymous-write#1 status: 401 != 403

- reason: When a binding's role is missing, the error names the role's kind rather than the binding's.
  differences: |
    rbac/escalation#8 body.details.kind: "roles" != "rolebindings"

- reason: skein names the operation of a JSON patch that failed. kube-apiserver gives no details.
  differences: |
    patches/json-failed-test#2 body.details.*: * != absent
    patches/json-missing-path#2 body.details.*: * != absent
    patches/json-failed-test#2 body.message: "*" != "*"
    patches/json-missing-path#2 body.message: "*" != "*"

- reason: A list item without its merge key is the client's mistake, not an internal error.
  differences: |
    patches/strategic-lists#7 status: 400 != 500

- reason: skein serves the schema of Kubernetes 1.35. The newest kube-apiserver on conda-forge is 1.34.
  differences: |
    discovery/version#1 body.minor: "35" != "34"

- reason: skein has kinds of its own, and a built-in ACME client that reads cert-manager's issuers.
  differences: |
    discovery/groups#1 body.groups[skein.dev]: {*} != absent
    discovery/groups#1 body.groups[cert-manager.io]: {*} != absent

- reason: Clients look up resources by name, so their order within a group has no meaning.
  differences: |
    discovery/* body.resources order: *
    discovery/aggregated#1 body.items[0].versions[v1].resources order: *

- reason: The storage version hash is optional, and describes kube-apiserver's encoding in etcd.
  differences: |
    discovery/* body.resources[*].storageVersionHash: absent != "*"

- reason: skein fills in type fields that kube-apiserver leaves empty for the core group.
  differences: |
    discovery/core#1 body.apiVersion: "v1" != absent
    discovery/aggregated#1 body.*.responseKind.version: "v1" != ""

- reason: skein does not carry Kubernetes' field descriptions.
  differences: |
    tables/* body.columnDefinitions[*].description: "*" != "*"

- reason: Columns that hold numbers are declared as integers.
  differences: |
    tables/* body.columnDefinitions[*].type: "integer" != "string"

- reason: Pods on a dead node are replaced within seconds, so they get no five-minute tolerations.
  differences: |
    defaults/pod* body.spec.tolerations: absent != [*"node.kubernetes.io/not-ready"*"node.kubernetes.io/unreachable"*]

- reason: IPv6 is not supported.
  differences: |
    defaults/service-headless-without-selector#1 body.spec.ipFamilies: ["IPv4"] != ["IPv4", "IPv6"]
    defaults/service-headless-without-selector#1 body.spec.ipFamilyPolicy: "SingleStack" != "RequireDualStack"

- reason: skein words the details of a Pod Security violation itself. The standard and the failed check are compared.
  differences: |
    pod-security/* body.message: "*is forbidden: violates PodSecurity \"baseline:*\": host namespaces (*)" != "*is forbidden: violates PodSecurity \"baseline:*\": host namespaces (*)"
    pod-security/enforce#7 body.message: "*\"baseline:latest\": privileged (*)" != "*\"baseline:latest\": privileged (*)"
    pod-security/warn#3 warnings[0]: "*would violate*restricted:v1.30*: runAsUser=0 (*" != "*would violate*restricted:v1.30*: runAsUser=0 (*"
    pod-security/workloads#* warnings[0]: "*would violate*baseline:v1.30*: host namespaces (*" != "*would violate*baseline:v1.30*: host namespaces (*"
    pod-security/invalid-labels#* body*.message: "*" != "*"

- reason: skein warns about security settings and volume types that it does not implement.
  differences: |
    pod-security/checks#* warnings: ["299 - \"spec.* this release*"] != []

- reason: Nothing reads these details of custom kinds.
  differences: |
    custom-resources/* body.resources[*].storageVersionHash: absent != "*"
    custom-* body.metadata.continue: absent != ""
    custom-resources/tables#4 body.columnDefinitions[*].description: "*" != "*"
    custom-resources/refused-writes#5 body.details.kind: "Widget" != "widgets"
    custom-resources/two-storage-versions#1 body.details.causes[status.storedVersions]: absent != {*}

- reason: An apply with a wrong type or a repeated key is the client's mistake, and its unknown fields follow fieldValidation.
  differences: |
    apply/untypable#* status: 400 != 500
    apply/untypable#4 status: 201 != 500

- reason: Reviews and token requests are not stored, so their fields have no owners.
  differences: |
    access/*#2 body.metadata: absent != {"managedFields": *}
    access/service-account-token#1 body.metadata.managedFields: absent != {*}
    service-accounts/* body.metadata.managedFields: absent != {"parity/Update/authentication.k8s.io/v1/token": *}

- reason: Field ownership follows the stored version's schema, in which this reference is not atomic.
  differences: |
    apply/older-version#* body.metadata.managedFields.*.f:scaleTargetRef.f:*: {} != absent

- reason: The creator of an object also owns the required fields that default to zero.
  differences: |
    scheduling/class-without-value#1 body.metadata.managedFields.*.f:value: {} != absent

- reason: skein warns that a service account's list of Secrets has no effect.
  differences: |
    sequences/service-account-* warnings: ["*secrets has no effect*"] != []

- reason: A write to the status of a custom kind ignores annotations, so its manager does not own them.
  differences: |
    custom-resources/life-cycle#* body*.managedFields.*/status.fieldsV1.f:metadata: absent != {"f:annotations": *}
