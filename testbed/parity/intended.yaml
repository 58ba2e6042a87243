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
    validation/owner-without-uid#1 body*.message: "*" != "*"
    validation/pod-two-volume-sources#1 body*.message: "*" != "*"
    validation/job-restart-policy#1 body*.message: "*" != "*"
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
    custom-* body*.message: "*" != "*"
    rbac/escalation#* body.message: "*" != "*"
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

- reason: Mutating admission policies, which Kubernetes serves from 1.36, list as empty for programs that watch them.
  differences: |
    policies/discovery#1 body.resources[mutatingadmissionpolic*]: {*} != absent

- reason: A policy's type warnings name the mistake, but not its position in the expression.
  differences: |
    policies/type-checking#3 body.status.typeChecking.expressionWarnings[*].warning: "apps/v1, Kind=Deployment: ERROR: *" != "apps/v1, Kind=Deployment: ERROR: <input>*"

- reason: Clients look up resources by name, so their order within a group has no meaning.
  differences: |
    discovery/* body.resources order: *
    policies/discovery#1 body.resources order: *
    discovery/aggregated#1 body.items[0].versions[v1].resources order: *

- reason: The storage version hash is optional, and describes kube-apiserver's encoding in etcd.
  differences: |
    discovery/* body.resources[*].storageVersionHash: absent != "*"
    policies/discovery#1 body.resources[*].storageVersionHash: absent != "*"

- reason: skein fills in type fields that kube-apiserver leaves empty for the core group.
  differences: |
    discovery/core#1 body.apiVersion: "v1" != absent
    discovery/aggregated#1 body.*.responseKind.version: "v1" != ""

- reason: skein does not carry Kubernetes' field descriptions.
  differences: |
    tables/* body.columnDefinitions[*].description: "*" != "*"
    listed-kinds/* body.columnDefinitions[*].description: "*" != "*"
    signing-requests/* body.columnDefinitions[*].description: "*" != "*"

- reason: Columns that hold numbers are declared as integers.
  differences: |
    tables/* body.columnDefinitions[*].type: "integer" != "string"

- reason: The expressions of device selectors are stored without being compiled, because nothing evaluates them.
  differences: |
    generated/device-class#*.cel.expression=* status: 20* != 422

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

- reason: kube-apiserver records an owner for the annotations that it ignores in a write to a custom object's status.
  differences: |
    custom-resources/life-cycle#* body*.managedFields.*/status.fieldsV1.f:metadata: absent != {*}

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

- reason: skein words these messages itself too.
  differences: |
    objects/finalizer-added-during-deletion#3 body.details.causes: [*"metadata.finalizers"*] != [*"metadata.finalizers"*]
    objects/finalizer-added-during-deletion#3 body.message: "*" != "*"
    validation/unqualified-finalizer#1 body*.message: "*" != "*"
    validation/pod-bad-sysctl#1 body*.message: "*" != "*"
    validation/pod-bad-toleration#1 body*.message: "*" != "*"
    validation/pod-several-mistakes#1 body*.message: "*" != "*"
    validation/lease-zero-duration#1 body*.message: "*" != "*"
    validation/ingress-empty#1 body*.message: "*" != "*"
    generated/event#* body.message: "*is invalid*" != "*is invalid*"
    lists/pages#7 body.message: "*" != "*"
    lists/match-without-version#1 body*.message: "*" != "*"

- reason: When a patched object cannot be decoded, the error names the object. kube-apiserver quotes all of it instead.
  differences: |
    field-validation/patch#3 body.*: "*" != *
    patches/wrong-type#2 body.*: "*" != *

- reason: skein warns about what it stores without effect, and about objects that an object refers to.
  differences: |
    generated/* warnings: [*this release*] != []
    generated/* warnings: [*priority*] != []
    generated/service#*protocol='SCTP' warnings: [*SCTP is not forwarded*] != []
    generated/ingress#* warnings: [*already belongs*] != []
    kinds/csi-* warnings: [*nothing mounts*] != []

- reason: In a dry run, kube-apiserver returns made-up addresses and ports, and skein ones that are free.
  differences: |
    generated/* body.spec.clusterIP*: "<address of *" != "<address of *"
    generated/* body.spec.ports[*].nodePort: "<port of *" != *
    generated/* body.spec.healthCheckNodePort: "<port of *" != *

- reason: These fields are enabled in Kubernetes 1.35, whose schema skein serves, or need a feature gate. The reference drops them.
  differences: |
    generated/autoscaler#*.tolerance=* *: *
    generated/csi-driver#*nodeAllocatableUpdatePeriodSeconds=* *: *
    generated/lease#*preferredHolder=* *: *
    generated/lease#*strategy=* *: *
    generated/node#*configSource=* *: *
    generated/pod-*containers.0.restartPolicy=* *: *
    generated/resource-slice#*spec.devices.0.allNodes=* *: *
    generated/resource-slice#*spec.devices.0.bindingConditions=* *: *
    generated/resource-slice#*spec.devices.0.consumesCounters=* *: *
    generated/resource-slice#*spec.sharedCounters=* *: *
    generated/stateful-set#*maxUnavailable=* *: *

- reason: Pods on a dead node are replaced within seconds, and a node's taints follow from its health. Neither is set by admission.
  differences: |
    generated/pod#*spec.tolerations=* body.spec.tolerations*: * != *"node.kubernetes.io/*
    generated/node#* body.spec.taints*: * != *"node.kubernetes.io/not-ready"*

- reason: skein omits fields that kube-apiserver returns as null. An EndpointSlice always has its list of endpoints.
  differences: |
    generated/* body.*: absent != null
    generated/endpoint-slice#* body.endpoints: [] != null

- reason: A template's serviceAccountName is not copied to its deprecated alias, which would bring it back when it is removed.
  differences: |
    generated/*serviceAccount* body*.template.spec.serviceAccount*: absent != "a"

- reason: A pod whose service account is missing is admitted. Only a malformed name is refused.
  differences: |
    generated/pod#create:spec.serviceAccount* status: * != 403

- reason: The scheduler evaluates matchLabelKeys itself, so they are not copied into the selector.
  differences: |
    generated/pod-placement#*atchLabelKeys=* body.*.labelSelector.matchExpressions: absent != [*]

- reason: An update that only writes an empty list or map in place of an absent one changes nothing.
  differences: |
    generated/network-policy#*=[] body.metadata.generation: 1 != 2
    generated/mutating-webhook#*=[] body.metadata.generation: 1 != 2
    generated/storage-class#*:parameters={} status: 200 != 422
    generated/autoscaler#*.policies=[] status: 20* != 422
    generated/pod#*:spec.affinity={} status: 200 != 422

- reason: skein refuses what it cannot provide, rather than running a pod without it.
  differences: |
    generated/*hostUsers=false status: 422 != 20*
    generated/*volumeMode='Block' status: 422 != 20*
    generated/*ReclaimPolicy='Recycle' status: 422 != 20*

- reason: Earlier releases accepted any value of these fields of a pod, so an invalid one causes a warning at most.
  differences: |
    generated/*spec.hostnameOverride=* status: 20* != 422
    generated/*spec.overhead=* status: 20* != 4*
    generated/*.resizePolicy=* status: 20* != 422
    generated/*runtimeClassName='' status: 20* != *

- reason: A malformed name is that of a missing RuntimeClass, not an internal error.
  differences: |
    generated/pod#create:spec.runtimeClassName='Not/valid/!' status: 403 != 500

- reason: A resize does not take ownership of the fields whose changes it drops.
  differences: |
    pod-features/resize-ownership#2 body.metadata.managedFields.*.f:image: * != *

- reason: skein refuses values that kube-apiserver stores, but that fail or are misread later.
  differences: |
    generated/*template.metadata.finalizers=* status: 422 != 20*
    generated/*template.metadata.ownerReferences=* status: 422 != 20*
    generated/*terminationGracePeriodSeconds=-1 status: 422 != 20*
    generated/*:spec.loadBalancerIP=* status: 422 != 20*
    generated/volume#create:spec.local* status: 422 != 201
    generated/storage-class#create:reclaimPolicy='' status: 422 != 201
    generated/stateful-set#create:spec.volumeClaimTemplates=[{*},{*}] status: 422 != 201
    generated/indexed-job#*.succeededCount=0 status: 422 != 201
    generated/*=[null] status: 400 != *

- reason: Earlier releases accepted these, and they do no harm.
  differences: |
    generated/*role#*:rules* status: 20* != 422
    generated/autoscaler*apiVersion* status: 20* != 422
    generated/autoscaler*scaleTargetRef*{* status: 20* != 422
    generated/service#*.nodePort=* status: 20* != 422
    generated/claim#*:spec.resources.requests=* status: 200 != 422
    generated/storage-class#create:allowedTopologies=[null] status: 201 != 422
    generated/pod#*:spec.terminationGracePeriodSeconds=* status: 200 != 422

- reason: Earlier releases accepted these, so skein warns that they have no effect or that the pod cannot start.
  differences: |
    lenient/addresses-of-another-cluster#1 status: 201 != 422
    lenient/sysctl-of-the-node#1 status: 201 != 422
    lenient/ephemeral-container-in-an-update#2 status: 200 != 422
    lenient/limit-of-an-unknown-resource#1 status: 201 != 422
    health-check-port/not-needed#1 status: 201 != 422
    health-check-port/out-of-range#1 status: 201 != 500
    generated/*:spec.healthCheckNodePort=* status: 20* != 422
    generated/*:spec.clusterIPs=* status: 20* != 422
    generated/pod#create:spec.hostIPC=true status: 201 != 422
    generated/pod#*:spec.ephemeralContainers=* status: 200 != 422
    generated/limit-range#*{'a':* status: 20* != 422
    generated/limit-range#*'Not/valid/!':* status: 20* != 422

- reason: kube-apiserver gives an internal error's message a prefix, and repeats it as a cause.
  differences: |
    health-check-port/* body.message: "failed to allocate*" != "Internal error occurred: failed to allocate*"
    health-check-port/* body.details.causes: null != [{"message": "failed to allocate*"}]

- reason: Earlier releases deleted namespaces by a selector, and always returned the replicas of a Scale.
  differences: |
    lenient/namespaces-by-selector#1 status: 200 != 405
    subresources/scale#3 body.spec.replicas: 0 != absent

- reason: kube-apiserver includes empty details in only some of its errors about a media type.
  differences: |
    objects/unsupported-content-type#1 body.details: {} != absent
    custom-resources/refused-writes#4 body.details: {} != absent

- reason: skein words its own warnings, and does not repeat them for fields that a patch leaves alone.
  differences: |
    apply/repeated-keys-in-an-update#3 warnings: [] != ["*env[1]*"]
    apply/repeated-keys-in-an-update#2 warnings[0]: "*env[1]*" != "*env[1]*"
    field-validation/duplicate-variable#1 warnings[0]: "*env[1]*" != "*env[1]*"

- reason: kube-apiserver fails on these invalid objects, and sees a change in a revision's data when a patch encodes it again.
  differences: |
    generated/indexed-job#*:spec.completions=null status: 422 != "failed: *"
    generated/load-balancer#*:spec.ports=* status: 422 != 500
    generated/controller-revision#*:revision=* status: 200 != 422

- reason: A write to the status of a custom kind ignores annotations, so its manager does not own them.
  differences: |
    custom-resources/life-cycle#* body*.managedFields.*/status.fieldsV1.f:metadata: absent != {"f:annotations": *}

- reason: The errors of schemas and rules are in skein's words. Their reasons and fields are compared.
  differences: |
    custom-schemas/* body.details.causes[*].message: "*" != "*"

- reason: A rule on a field without a type is the user's mistake, not an internal error.
  differences: |
    custom-schemas/declared-rules#12 body.details.causes[*.x-kubernetes-validations]: absent != {*"InternalError"}
    custom-schemas/declared-rules#12 body.details.causes[*.rule]: {*"FieldValueInvalid"} != absent

- reason: skein warns that a kind, or a change to a signing request, has no effect.
  differences: |
    listed-kinds/* warnings: [*stored but has no effect*] != []
    signing-requests/spec-is-fixed#3 warnings: [*no effect in an update*] != []

- reason: Nothing uses a VolumeAttributesClass, so none needs protection.
  differences: |
    listed-kinds/attributes-class#1 body.metadata.finalizers: absent != ["kubernetes.io/vac-protection"]
    generated/attributes-class#* body.metadata.finalizers: null != ["kubernetes.io/vac-protection"]

- reason: Kubernetes 1.35 lets a CSI driver update its number of volumes. The reference needs a feature gate for that.
  differences: |
    generated/csi-node#*:spec.drivers.0.allocatable* status: 200 != 422

- reason: A creator owns all that it sets, also a request's spec and the list of a CSINode's drivers.
  differences: |
    signing-requests/life-cycle#1 body.metadata.managedFields: {*"f:spec"*} != *
    signing-requests/apply#2 body.metadata.managedFields.parity/Update/*: {*"f:spec"*} != absent
    listed-kinds/csi-node#1 body.metadata.managedFields.*.f:drivers..: {} != absent

- reason: A request for system:masters is stored with a warning and fails when it is approved, like those for other reserved names.
  differences: |
    signing-requests/masters#1 status: 201 != 403

- reason: skein warns about a binding whose policy does not exist.
  differences: |
    generated/admission-policy-binding#* warnings: [*has no effect until*] != []

- reason: skein also names the Service that has a node port, so that a user can find it.
  differences: |
    conflicts/allocations-are-exclusive#3 body*.message: "*already allocated to service/a" != "*already allocated"
    health-check-port/taken#3 body*.message: "*already allocated to service/a" != "*already allocated"
