# Where skein differs from kube-apiserver and should not. Remove the lines together with the defect. The format is that of intended.yaml.

- reason: Defaults are missing.
  differences: |
    defaults/daemon-set#1 body.metadata.managedFields.*.f:metadata: absent != {*deprecated.daemonset*}
    defaults/daemon-set#1 body.metadata.annotations: absent != {"deprecated.daemonset.template.generation": "1"}
    defaults/service-load-balancer#1 body.spec.healthCheckNodePort: absent != "<port of #1>"
    defaults/service-load-balancer#1 body.spec.ports[0].nodePort: "<port of #1>" != "<port of #1>'"

- reason: The write that removes the last finalizer returns a new resourceVersion.
  differences: |
    objects/finalizer#3 body.metadata.resourceVersion: "<version of #3>" != "<version of #2>"

- reason: Validation reports only some of an object's mistakes.
  differences: |
    validation/deployment-no-selector#1 body.details.causes[spec.template.metadata.labels]: absent != {*}
    validation/deployment-no-selector#1 body.message: "*" != "*"

- reason: A mistake is reported with another field or reason.
  differences: |
    validation/owner-without-uid#1 body.details.causes[metadata.ownerReferences[0].uid]: {*} != absent
    validation/claim-empty#1 body.details.causes[spec.resources*]: *
    validation/claim-empty#1 body*.message: "*" != "*"
    subresources/log-of-unknown-container#2 body.message: "*" != "*"

- reason: The warning about a deprecated kind is missing.
  differences: |
    defaults/endpoints#1 warnings: [] != ["*deprecated*"]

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

- reason: Some of kube-apiserver's advisory warnings about valid objects are missing.
  differences: |
    generated/* warnings: [] != [*]

- reason: A load balancer whose traffic policy is Local gets no healthCheckNodePort, because nothing would answer on it.
  differences: |
    generated/load-balancer#* body.spec.healthCheckNodePort: absent != *

- reason: An image name that cannot be parsed gets the pull policy of one without a tag.
  differences: |
    generated/*image='Not/valid/!' body*.imagePullPolicy: "Always" != "IfNotPresent"

- reason: A CSIDriver has no generation.
  differences: |
    generated/csi-driver#* body.metadata.generation: null != 1
