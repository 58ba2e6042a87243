# Where skein differs from kube-apiserver and should not. Remove the lines together with the defect. The format is that of intended.yaml.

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

- reason: These resources are not served.
  differences: |
    discovery/* body*.resources[bindings]: absent != {*}
    discovery/* body*.resources[componentstatuses]: absent != {*}

- reason: Some of kube-apiserver's advisory warnings about valid objects are missing.
  differences: |
    generated/* warnings: [] != [*]

- reason: A PUT never creates an object. In Kubernetes it does for a few kinds, such as Lease.
  differences: |
    objects/created-by-an-update#1 status: 404 != 201
