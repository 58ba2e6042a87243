# Where skein differs from kube-apiserver and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: Defaults are missing.
  differences: |
    defaults/daemon-set#1 body.metadata.managedFields.*.f:metadata: absent != {*deprecated.daemonset*}
    defaults/daemon-set#1 body.metadata.annotations: absent != {"deprecated.daemonset.template.generation": "1"}
    defaults/service-load-balancer#1 body.spec.healthCheckNodePort: absent != "<port of #1>"
    defaults/service-load-balancer#1 body.spec.ports[0].nodePort: "<port of #1>" != "<port of #1>'"
    defaults/volume#1 body.status.lastPhaseTransitionTime: absent != "<time>"

- reason: The write that removes the last finalizer returns a new resourceVersion.
  differences: |
    objects/finalizer#3 body.metadata.resourceVersion: "<version of #3>" != "<version of #2>"

- reason: Empty and zero values are written where kube-apiserver omits them, and the reverse.
  differences: |
    */unsupported-* body.details: absent != {}
    objects/delete-namespace#1 body.metadata.deletionGracePeriodSeconds: 0 != absent
    subresources/scale#3 body.spec.replicas: 0 != absent
    defaults/autoscaler#1 body.status: absent != {"currentMetrics": null, "desiredReplicas": 0}

- reason: Errors name the kind differently, or not at all.
  differences: |
    conflicts/delete-preconditions#* body.details.kind: "configmaps" != "ConfigMap"
    objects/delete-default-namespace#1 body.details: absent != {"kind": "namespaces", "name": "default"}
    subresources/scale#4 body.details.group: "apps" != "autoscaling"
    subresources/scale#4 body.message: "ReplicaSet.apps *" != "Scale.autoscaling *"
    subresources/scale#4 body.details.kind: "ReplicaSet" != "Scale"

- reason: Validation reports only some of an object's mistakes.
  differences: |
    validation/deployment-no-selector#1 body.details.causes[spec.template.metadata.labels]: absent != {*}
    validation/deployment-no-selector#1 body.message: "*" != "*"

- reason: A mistake is reported with another field or reason.
  differences: |
    validation/owner-without-uid#1 body.details.causes[metadata.ownerReferences*]: *
    validation/pod-two-volume-sources#1 body.details.causes[spec.volumes[0]*]: *
    validation/claim-empty#1 body.details.causes[spec.resources*]: *
    validation/job-restart-policy#1 body.details.causes[*].reason: "FieldValueNotSupported" != "FieldValueRequired"
    validation/owner-without-uid#1 body*.message: "*" != "*"
    validation/pod-two-volume-sources#1 body*.message: "*" != "*"
    validation/claim-empty#1 body*.message: "*" != "*"
    validation/job-restart-policy#1 body*.message: "*" != "*"
    subresources/log-of-unknown-container#2 body.message: "*" != "*"

- reason: Warnings about a deprecated kind and a repeated environment variable are missing.
  differences: |
    defaults/endpoints#1 warnings: [] != ["*deprecated*"]
    apply/repeated-keys-in-an-update#* warnings: [] != ["*env[1]*"]
    field-validation/duplicate-variable#1 warnings: [] != ["*env[1]*"]

- reason: Discovery describes some resources differently, and the order of groups decides which one an ambiguous name means.
  differences: |
    discovery/* body*.resources[namespaces].verbs: [*"deletecollection"*] != [*]
    discovery/groups#1 body.groups order: *

- reason: A SelfSubjectReview lacks its metadata.
  differences: |
    access/*#1 body.metadata: absent != {"creationTimestamp": "<time>"}

- reason: These groups, resources and subresources are not served.
  differences: |
    discovery/groups#1 body.groups[certificates.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[flowcontrol.apiserver.k8s.io]: absent != {*}
    discovery/groups#1 body.groups[resource.k8s.io]: absent != {*}
    discovery/* body*.resources[bindings]: absent != {*}
    discovery/* body*.resources[componentstatuses]: absent != {*}
    discovery/* body*.resources[ipaddresses]: absent != {*}
    discovery/* body*.resources[servicecidrs*]: absent != {*}
    discovery/* body*.resources[pods*binding]: absent != {*}
    discovery/* body*.resources[pods*resize]: absent != {*}

- reason: kube-apiserver's advisory warnings about valid objects are missing, such as those about fractions of bytes.
  differences: |
    generated/* warnings: [] != [*]

- reason: A load balancer whose traffic policy is Local gets no healthCheckNodePort, because nothing would answer on it.
  differences: |
    generated/load-balancer#* body.spec.healthCheckNodePort: absent != *

- reason: An image name that cannot be parsed gets the pull policy of one without a tag.
  differences: |
    generated/*image='Not/valid/!' body*.imagePullPolicy: "Always" != "IfNotPresent"

- reason: A change of a pod's ephemeral containers outside their subresource is dropped instead of refused.
  differences: |
    generated/pod#*:spec.ephemeralContainers=* status: 200 != 422

- reason: Invalid values are accepted. A Service's clusterIPs are overwritten with its clusterIP, and the node refuses the sysctl later.
  differences: |
    generated/*:spec.clusterIPs=* status: 20* != 422
    generated/pod#create:spec.hostIPC=true status: 201 != 422

- reason: A DaemonSet's unused rollingUpdate gets no defaults, and a CSIDriver has no generation.
  differences: |
    generated/daemon-set#*type='OnDelete' body.spec.updateStrategy.rollingUpdate.maxSurge: absent != 0
    generated/csi-driver#* body.metadata.generation: null != 1

- reason: The resource names of a LimitRange are not validated.
  differences: |
    generated/limit-range#*{'a':* status: 20* != 422
    generated/limit-range#*'Not/valid/!':* status: 20* != 422

- reason: A custom object whose last label an apply removes keeps an empty map of labels.
  differences: |
    sequences/widget-* body.metadata.labels: {} != null
