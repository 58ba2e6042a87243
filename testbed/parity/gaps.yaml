# Where skein differs from kube-apiserver and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: A finalizer can be added to an object that is being deleted.
  differences: |
    objects/finalizer-added-during-deletion#3 status: 200 != 422

- reason: Invalid objects are accepted.
  differences: |
    validation/unqualified-finalizer#1 status: 201 != 422
    validation/pod-bad-sysctl#1 status: 201 != 422
    validation/pod-bad-toleration#1 status: 201 != 422
    validation/lease-zero-duration#1 status: 201 != 422

- reason: Label selectors lack the operators > and <.
  differences: |
    lists/label-selectors#8 status: 400 != 200

- reason: A continue token is accepted together with a resourceVersion.
  differences: |
    lists/pages#7 status: 200 != 400

- reason: A write to /status drops annotations.
  differences: |
    subresources/status#3 body.metadata.annotations: absent != {"a": "b"}

- reason: A strategic patch puts new list items last instead of first.
  differences: |
    patches/strategic-primitives#2 body.metadata.finalizers[0]: "a.test/a" != "a.test/b"
    patches/strategic-primitives#2 body.metadata.finalizers[1]: "a.test/b" != "a.test/a"
    patches/strategic-lists#3 body.spec.template.spec.containers order: ["a", "new"] != ["new", "a"]

- reason: A Service that becomes a ClusterIP keeps its externalTrafficPolicy.
  differences: |
    conflicts/allocations-survive-update#3 body.spec.externalTrafficPolicy: "Cluster" != absent

- reason: Quantities and times are stored as written, not in canonical form.
  differences: |
    defaults/pod-container#1 body.spec.containers[a].resources.*.cpu: "0.5" != "500m"
    defaults/pod-container#1 body.spec.containers[a].resources.*.memory: "1024Mi" != "1Gi"
    defaults/lease#1 body.spec.renewTime: "2020-01-01T01:00:00.000000+01:00" != "2020-01-01T00:00:00.000000Z"

- reason: Templates get defaults that belong only to the pods and Jobs made from them.
  differences: |
    * body.spec*.template.spec.enableServiceLinks: true != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.backoffLimit: 6 != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.completionMode: "NonIndexed" != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.completions: 1 != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.parallelism: 1 != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.podReplacementPolicy: "TerminatingOrFailed" != absent
    defaults/cron-job#1 body.spec.jobTemplate.spec.suspend: false != absent

- reason: Defaults are missing.
  differences: |
    defaults/pod-host-network#1 body.spec.containers[a].ports[0].hostPort: absent != 80
    defaults/daemon-set#1 body.metadata.managedFields.*.f:metadata: absent != {*deprecated.daemonset*}
    defaults/daemon-set#1 body.metadata.annotations: absent != {"deprecated.daemonset.template.generation": "1"}
    defaults/stateful-set#1 body.spec.volumeClaimTemplates[a].apiVersion: absent != "v1"
    defaults/stateful-set#1 body.spec.volumeClaimTemplates[a].kind: absent != "PersistentVolumeClaim"
    defaults/stateful-set#1 body.spec.volumeClaimTemplates[a].status: absent != {"phase": "Pending"}
    defaults/job#1 body.metadata.labels: absent != {*"job-name": "a"}
    defaults/job#1 body.spec.manualSelector: absent != false
    defaults/service-affinity#1 body.spec.sessionAffinityConfig: absent != {"clientIP": {"timeoutSeconds": 10800}}
    defaults/service-load-balancer#1 body.spec.allocateLoadBalancerNodePorts: absent != true
    defaults/service-load-balancer#1 body.spec.healthCheckNodePort: absent != "<port of #1>"
    defaults/service-load-balancer#1 body.spec.ports[0].nodePort: "<port of #1>" != "<port of #1>'"
    defaults/volume#1 body.status.lastPhaseTransitionTime: absent != "<time>"
    defaults/limit-range#1 body.spec.limits[Container].default*: absent != {"cpu": "1"}
    subresources/ephemeral-containers#2 body.spec.ephemeralContainers[b].imagePullPolicy: absent != "IfNotPresent"
    subresources/ephemeral-containers#2 body.spec.ephemeralContainers[b].terminationMessage*: absent != "*"

- reason: Claims, volumes and namespaces are created without Kubernetes' finalizers.
  differences: |
    defaults/claim#1 body.metadata.finalizers: absent != ["kubernetes.io/pvc-protection"]
    defaults/volume#1 body.metadata.finalizers: absent != ["kubernetes.io/pv-protection"]
    objects/*-namespace#1 body.spec: absent != {"finalizers": ["kubernetes"]}

- reason: The generation is not counted for ephemeral containers.
  differences: |
    subresources/ephemeral-containers#2 body.metadata.generation: 1 != 2

- reason: The write that removes the last finalizer returns a new resourceVersion.
  differences: |
    objects/finalizer#3 body.metadata.resourceVersion: "<version of #3>" != "<version of #2>"

- reason: Empty and zero values are written where kube-apiserver omits them, and the reverse.
  differences: |
    * body.details.group: "" != absent
    validation/no-name#1 body.details.name: "" != absent
    */unsupported-* body.details: absent != {}
    objects/delete-namespace#1 body.metadata.deletionGracePeriodSeconds: 0 != absent
    subresources/scale#3 body.spec.replicas: 0 != absent
    subresources/ephemeral-containers#2 body.spec.ephemeralContainers[b].resources: absent != {}
    defaults/pod-container#1 body.spec.containers[a].readinessProbe.grpc.service: absent != ""
    defaults/stateful-set#1 body.spec.serviceName: absent != ""
    defaults/cron-job#1 body.spec.jobTemplate*.metadata: absent != {}
    defaults/ingress#1 body.status: absent != {"loadBalancer": {}}
    defaults/autoscaler#1 body.status: absent != {"currentMetrics": null, "desiredReplicas": 0}

- reason: Invalid options and invalid results of a patch get 400 instead of 422.
  differences: |
    field-validation/patch#3 status: 400 != 422
    lists/match-without-version#1 status: 400 != 422
    patches/wrong-type#2 status: 400 != 422

- reason: An unknown resource or subresource of a served group gets plain text instead of a Status.
  differences: |
    discovery/unknown-resource#1 body: "404 page not found\n" != {*}
    subresources/unknown#2 body: "404 page not found\n" != {*}

- reason: Errors name the kind differently, or not at all.
  differences: |
    validation/deployment-negative-replicas#1 body.message: "Deployment \"a\" *" != "Deployment.apps \"a\" *"
    validation/deployment-selector-mismatch#1 body.message: "Deployment \"a\" *" != "Deployment.apps \"a\" *"
    validation/deployment-restart-policy#1 body.message: "Deployment \"a\" *" != "Deployment.apps \"a\" *"
    validation/deployment-no-progress#1 body.message: "Deployment \"a\" *" != "Deployment.apps \"a\" *"
    conflicts/delete-preconditions#* body.details.kind: "configmaps" != "ConfigMap"
    objects/delete-default-namespace#1 body.details: absent != {"kind": "namespaces", "name": "default"}
    subresources/scale#4 body.details.group: "apps" != "autoscaling"
    subresources/scale#4 body.details.kind: "ReplicaSet" != "Scale"
    subresources/scale#4 body.message: "ReplicaSet *" != "Scale.autoscaling *"

- reason: Validation reports only some of an object's mistakes.
  differences: |
    validation/pod-several-mistakes#1 body.details.causes[spec.*]: absent != {*}
    validation/deployment-no-selector#1 body.details.causes[spec.template.metadata.labels]: absent != {*}
    validation/pod-several-mistakes#1 body.message: "*" != "*"
    validation/deployment-no-selector#1 body.message: "*" != "*"

- reason: A mistake is reported with another field or reason.
  differences: |
    validation/owner-without-uid#1 body.details.causes[metadata.ownerReferences*]: *
    validation/pod-two-volume-sources#1 body.details.causes[spec.volumes[0]*]: *
    validation/claim-empty#1 body.details.causes[spec.resources*]: *
    validation/job-restart-policy#1 body.details.causes[*].reason: "FieldValueNotSupported" != "FieldValueRequired"
    validation/ingress-empty#1 body.details.causes[spec].reason: "FieldValueRequired" != "FieldValueInvalid"
    validation/owner-without-uid#1 body*.message: "*" != "*"
    validation/pod-two-volume-sources#1 body*.message: "*" != "*"
    validation/claim-empty#1 body*.message: "*" != "*"
    validation/job-restart-policy#1 body*.message: "*" != "*"
    validation/ingress-empty#1 body*.message: "*" != "*"
    subresources/log-of-unknown-container#2 body.message: "*" != "*"

- reason: Unknown and duplicate fields are not reported in the order of the body.
  differences: |
    field-validation/warn-by-default#1 warnings[*]: "*unknown field*" != "*unknown field*"
    field-validation/duplicate-warn#1 warnings[*]: "* field *" != "* field *"
    field-validation/strict#1 body.message: "*other*metadata.odd*" != "*metadata.odd*other*"
    field-validation/duplicate-strict#1 body.message: "*data.a*odd*" != "*odd*data.a*"

- reason: Warnings about a deprecated kind and a repeated environment variable are missing.
  differences: |
    defaults/endpoints#1 warnings: [] != ["*deprecated*"]
    apply/repeated-keys-in-an-update#* warnings: [] != ["*env[1]*"]
    field-validation/duplicate-variable#1 warnings: [] != ["*env[1]*"]

- reason: Discovery describes some resources differently, and the order of groups decides which one an ambiguous name means.
  differences: |
    discovery/* body*.resources[namespaces].verbs: [*"deletecollection"*] != [*]
    discovery/core#1 body.resources[*/proxy].kind: "*" != "*ProxyOptions"
    discovery/aggregated#1 body.*.subresources[proxy].responseKind.kind: "*" != "*ProxyOptions"
    discovery/groups#1 body.groups order: *

- reason: A SelfSubjectReview lacks its metadata.
  differences: |
    access/*#1 body.metadata: absent != {"creationTimestamp": "<time>"}

- reason: Limit ranges are stored but have no effect.
  differences: |
    defaults/limit-range#1 warnings: ["*has no effect*"] != []

- reason: These groups, resources and subresources are not served.
  differences: |
    discovery/groups#1 body.groups[admissionregistration.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[apiregistration.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[certificates.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[flowcontrol.apiserver.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[resource.k8s.io]: absent != {*}
    discovery/* body*.resources[bindings]: absent != {*}
    discovery/* body*.resources[componentstatuses]: absent != {*}
    discovery/* body*.resources[ipaddresses]: absent != {*}
    discovery/* body*.resources[servicecidrs*]: absent != {*}
    discovery/* body*.resources[pods*binding]: absent != {*}
    discovery/* body*.resources[pods*resize]: absent != {*}
