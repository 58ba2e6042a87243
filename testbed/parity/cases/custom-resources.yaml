# CustomResourceDefinitions and their objects. Each case has an API group of its own.
.templates:
  - &schema
    openAPIV3Schema:
      type: object
      properties:
        spec:
          type: object
          properties: {size: {type: integer}, color: {type: string, default: red}}
        status:
          type: object
          properties: {size: {type: integer}, selector: {type: string}}
  - &version
    name: v1
    served: true
    storage: true
    schema: *schema
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}
    additionalPrinterColumns:
      - {name: Size, type: integer, jsonPath: .spec.size}
      - {name: Color, type: string, jsonPath: .spec.color, priority: 1}
      - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    selectableFields: [{jsonPath: .spec.color}]
  - &plain {name: v1, served: true, storage: true, schema: *schema}
  - &define
    POST: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
    body:
      kind: CustomResourceDefinition
      metadata: {name: "widgets.${namespace}.test"}
      spec:
        group: ${namespace}.test
        scope: Namespaced
        names: {plural: widgets, kind: Widget, shortNames: [wd], categories: [things]}
        versions: [*version]
    compare: [spec, metadata.generation, status.storedVersions]
  - &refused {<<: *define, status: 422, compare: null}
  - &ready {GET: "${namespace}.test/v1/widgets", retry: true, compare: [kind, items]}
  - &create {POST: "${namespace}.test/v1/widgets", body: {kind: Widget, metadata: {name: a}, spec: {size: 1}}, save: a}
  - &get {GET: "${namespace}.test/v1/widgets/a"}
  - &patch {PATCH: "${namespace}.test/v1/widgets/a", type: merge}
  - &definition {GET: &path "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.${namespace}.test"}
  - &redefine {PATCH: *path, type: merge, compare: [spec, metadata.generation, status.storedVersions]}
  - &two {<<: *define, set: {spec.versions: [*plain, {<<: *plain, name: v2, storage: false}]}}

established: [*define, *ready, {<<: *definition, compare: [spec, status]}]
update-of-a-missing-object:
  - {PUT: *path, body: {kind: CustomResourceDefinition, metadata: {name: "widgets.${namespace}.test"}}, status: 404}
  - *define
  - *ready
  - &replace {PUT: "${namespace}.test/v1/widgets/a", body: {kind: Widget, metadata: {name: a}}, status: 404}
  - {<<: *replace, PUT: "${namespace}.test/v1/widgets/a/status"}
  - {<<: *replace, set: {metadata.resourceVersion: "1"}}
  - *create
  - {<<: *replace, status: 422, compare: [reason]}
discovery:
  - *two
  - *ready
  - {GET: "/apis/${namespace}.test", retry: true}
  - {GET: "/apis/${namespace}.test/v1", retry: true}
access-review:
  - *define
  - POST: /apis/authorization.k8s.io/v1/selfsubjectaccessreviews
    body: {kind: SelfSubjectAccessReview, spec: {resourceAttributes: {group: "${namespace}.test", resource: widgets, verb: list}}}
    compare: [status.allowed]
discovered-subresources: [*define, *ready, {GET: "/apis/${namespace}.test/v1", retry: true}]
life-cycle:
  - *define
  - *ready
  - {<<: *create, set: {status: {size: 3}, spec.unknown: 1}}
  - {<<: *create, status: 409}
  - {<<: *patch, body: {metadata: {labels: {a: b}}}}
  - {<<: *patch, body: {spec: {size: 2}, status: {size: 9}}}
  - {PATCH: "${namespace}.test/v1/widgets/a/status", type: merge, body: {metadata: {annotations: {a: b}}, spec: {size: 7}, status: {size: 2}}}
  - {GET: "${namespace}.test/v1/widgets"}
  - {DELETE: "${namespace}.test/v1/widgets/a"}
  - {<<: *get, status: 404}
without-status-subresource:
  - {<<: *define, set: {spec.versions: [*plain]}}
  - *ready
  - {<<: *create, set: {status: {size: 3}}}
  - {<<: *patch, body: {status: {size: 4}}}
  - {GET: "${namespace}.test/v1/widgets/a/status", status: 404, compare: []}
refused-writes:
  - *define
  - *ready
  - *create
  - {<<: *patch, type: strategic, body: {spec: {size: 2}}, status: 415}
  - {PUT: "${namespace}.test/v1/widgets/a", body: {kind: Widget, metadata: {name: a}}, status: 422}
  - {<<: *patch, body: {spec: {size: -1}}, status: 422}
  - {<<: *create, set: {metadata.name: Bad}, status: 422}
scale:
  - *define
  - *ready
  - *create
  - {PATCH: "${namespace}.test/v1/widgets/a/status", type: merge, body: {status: {size: 1, selector: app=a}}}
  - {GET: "${namespace}.test/v1/widgets/a/scale"}
  - {PATCH: "${namespace}.test/v1/widgets/a/scale", type: merge, body: {spec: {replicas: 4}}}
  - *get
tables:
  - *define
  - *ready
  - *create
  - {GET: "${namespace}.test/v1/widgets", headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
selectors:
  - *define
  - *ready
  - *create
  - {<<: *create, set: {metadata.name: b, spec.color: blue}}
  - {GET: "${namespace}.test/v1/widgets?fieldSelector=spec.color=blue", compare: [items]}
  - {GET: "${namespace}.test/v1/widgets?fieldSelector=spec.size=1", status: 400}
  - {DELETE: "${namespace}.test/v1/widgets?fieldSelector=spec.color=red", compare: [kind, items]}
metadata-watch:
  - *define
  - *ready
  - *create
  - GET: ${namespace}.test/v1/widgets?watch=true&resourceVersion=0
    headers: &partial {Accept: "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}
    events: 1
  - {POST: v1/secrets, body: {kind: Secret, metadata: {name: a}, stringData: {k: v}}}
  - {GET: "v1/secrets?watch=true&resourceVersion=0", headers: *partial, events: 1}
versions:
  - *two
  - *ready
  - *create
  - {GET: "${namespace}.test/v2/widgets", compare: [apiVersion, items]}
  - {PATCH: "${namespace}.test/v2/widgets/a", type: merge, body: {spec: {size: 2}}}
  - *get
  - {<<: *redefine, body: {spec: {versions: [{<<: *plain, storage: false}, {<<: *plain, name: v2}]}}}
  - {<<: *redefine, body: {spec: {versions: [{<<: *plain, name: v2}]}}, status: 422, compare: null}
  - {<<: *redefine, PATCH: "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.${namespace}.test/status", body: {status: {storedVersions: [v2]}}}
  - {<<: *redefine, body: {spec: {versions: [{<<: *plain, served: false, storage: false}, {<<: *plain, name: v2}]}}}
  - {<<: *get, status: 404, retry: true, compare: []}
deprecated:
  - {<<: *define, set: {spec.versions: [{<<: *plain, deprecated: true}, {<<: *plain, name: v2, storage: false}]}}
  - *ready
  - *create
cluster-wide:
  - {<<: *define, set: {spec.scope: Cluster}}
  - {GET: "/apis/${namespace}.test/v1/widgets", retry: true, compare: [kind, items]}
  - {POST: "/apis/${namespace}.test/v1/widgets", body: {kind: Widget, metadata: {name: a, namespace: ignored}}}
  - {GET: "${namespace}.test/v1/widgets", status: 404, compare: []}
named-like-a-secret:
  - {<<: *define, set: {metadata.name: "secrets.${namespace}.test", spec.names: {plural: secrets, kind: Secret}}}
  - {GET: "${namespace}.test/v1/secrets", retry: true, compare: [kind, items]}
  - {POST: "${namespace}.test/v1/secrets", body: {kind: Secret, metadata: {name: a, annotations: {a: b}}, spec: {size: 1}}}
  - {GET: "${namespace}.test/v1/secrets/a"}
  - {GET: v1/secrets/a, status: 404}
name-conflict:
  - *define
  - *ready
  - {<<: *define, set: {metadata.name: "gadgets.${namespace}.test", spec.names: {plural: gadgets, kind: Gadget, shortNames: [wd]}}}
  - AWAIT: &gadgets /apis/apiextensions.k8s.io/v1/customresourcedefinitions/gadgets.${namespace}.test
    until: {status.conditions.0.reason: ShortNamesConflict, status.conditions.1.reason: NotAccepted}
  - {GET: *gadgets, compare: [status]}
  - {DELETE: *path, compare: [metadata.finalizers]}
  - {GET: "${namespace}.test/v1/gadgets", retry: true, compare: [kind]}
deletion:
  - *define
  - *ready
  - {<<: *create, set: {metadata.finalizers: [a.test/keep]}}
  - {DELETE: *path, compare: [metadata.finalizers]}
  - {AWAIT: "${namespace}.test/v1/widgets/a", until: {metadata.deletionGracePeriodSeconds: 0}}
  - {<<: *create, set: {metadata.name: b}, status: 403, compare: [reason]}
  - {<<: *patch, body: {metadata: {finalizers: null}}, compare: [spec]}
  - {AWAIT: *path, until: gone}
  - {<<: *ready, status: 404, compare: []}
invalid-name: {<<: *refused, set: {metadata.name: "other.${namespace}.test"}}
invalid-scope: {<<: *refused, set: {spec.scope: Global}}
invalid-names: {<<: *refused, set: {spec.names.shortNames: [A], spec.names.listKind: Widget}}
two-storage-versions: {<<: *refused, set: {spec.versions: [*plain, {<<: *plain, name: v2}]}}
no-schema: {<<: *refused, set: {spec.versions: [{name: v1, served: true, storage: true}]}}
invalid-scale: {<<: *refused, set: {spec.versions: [{<<: *plain, subresources: {scale: {specReplicasPath: .a, statusReplicasPath: .status.a}}}]}}
invalid-column: {<<: *refused, set: {spec.versions: [{<<: *plain, additionalPrinterColumns: [{name: A, type: text, jsonPath: a}]}]}}
invalid-selectable-field: {<<: *refused, set: {spec.versions: [{<<: *plain, selectableFields: [{jsonPath: .spec.absent}]}]}}
invalid-conversion: {<<: *refused, set: {spec.conversion: {strategy: Webhook, webhook: {clientConfig: {url: "http://127.0.0.1"}, conversionReviewVersions: [v9]}}}}
protected-group: {<<: *refused, set: {metadata.name: "widgets.${namespace}.k8s.io", spec.group: "${namespace}.k8s.io"}}
immutable-scope: [*define, *ready, {<<: *redefine, body: {spec: {scope: Cluster}}, status: 422, compare: null}]
unknown-keyword: {<<: *define, set: {spec.versions: [{<<: *plain, schema: {openAPIV3Schema: {type: object, readOnly: true, nullable: false}}}]}}
