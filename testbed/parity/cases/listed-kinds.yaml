# The kinds that are stored only because programs list them, and pods/binding. examples.yaml covers their validation.
.templates:
  - &table {headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}, compare: [rows, columnDefinitions]}
  - &global {name: "${namespace}"}
  - &condition {type: a.test/Seen, status: "True", reason: A, message: a, lastTransitionTime: "2020-01-01T00:00:00Z"}
  - &add-condition {type: strategic, body: {status: {conditions: [*condition]}}, compare: [spec, metadata.generation]}
  - &held {schedulerName: other, containers: [{name: a, image: "a:1"}]}
  - &bind {POST: v1/pods/a/binding, body: {kind: Binding, metadata: {name: a}, target: {kind: Node, name: elsewhere}}}

flow-schema:
  - {POST: /apis/flowcontrol.apiserver.k8s.io/v1/flowschemas, body: {kind: FlowSchema, metadata: *global, spec: {priorityLevelConfiguration: {name: exempt}}}}
  - {<<: *add-condition, PATCH: "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/${namespace}/status"}
  - {PATCH: "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/${namespace}/status", type: merge, body: {status: {conditions: [{status: "True"}]}}, status: 422, compare: [reason]}
  - <<: *table
    GET: "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/${namespace}?includeObject=None"
    compare: [rows.0.cells.1, rows.0.cells.2, rows.0.cells.3, rows.0.cells.4, columnDefinitions]
priority-level:
  - POST: /apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations
    body: {kind: PriorityLevelConfiguration, metadata: *global, spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}}
  - {<<: *add-condition, PATCH: "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations/${namespace}/status", compare: [spec, status]}
  - {<<: *table, GET: "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations/${namespace}?includeObject=None"}
  - {DELETE: "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations?fieldSelector=metadata.name=${namespace}", compare: [kind]}
csi-node:
  - {POST: /apis/storage.k8s.io/v1/csinodes, body: {kind: CSINode, metadata: *global, spec: {drivers: [{name: a.test, nodeID: a, topologyKeys: [a.test/zone]}]}}}
  - {<<: *table, GET: "/apis/storage.k8s.io/v1/csinodes/${namespace}?includeObject=None"}
storage-capacity:
  - {POST: storage.k8s.io/v1/csistoragecapacities, body: {kind: CSIStorageCapacity, metadata: {name: a}, storageClassName: a, capacity: 1024Mi}}
  - {<<: *table, GET: "storage.k8s.io/v1/csistoragecapacities?includeObject=None"}
volume-attachment:
  - POST: /apis/storage.k8s.io/v1/volumeattachments
    body: {kind: VolumeAttachment, metadata: *global, spec: {attacher: a.test, nodeName: a, source: {persistentVolumeName: a}}, status: {attached: true}}
  - {PATCH: "/apis/storage.k8s.io/v1/volumeattachments/${namespace}/status", type: merge, body: {status: {attached: true, attachmentMetadata: {a: b}}}, compare: [status]}
  - {<<: *table, GET: "/apis/storage.k8s.io/v1/volumeattachments/${namespace}?includeObject=None"}
attributes-class:
  - {POST: /apis/storage.k8s.io/v1/volumeattributesclasses, body: {kind: VolumeAttributesClass, metadata: *global, driverName: a.test, parameters: {a: b}}}
  - {<<: *table, GET: "/apis/storage.k8s.io/v1/volumeattributesclasses/${namespace}?includeObject=None"}
default-range:
  - {GET: /apis/networking.k8s.io/v1/servicecidrs/kubernetes/status, compare: [spec, metadata.generation, status.conditions.0.type, status.conditions.0.status]}
  - {PATCH: "/apis/networking.k8s.io/v1/servicecidrs/kubernetes?dryRun=All", type: merge, body: {metadata: {annotations: {a: b}}}, compare: [metadata.annotations]}
  - &widen {PATCH: "/apis/networking.k8s.io/v1/servicecidrs/kubernetes?dryRun=All", type: merge, body: {spec: {cidrs: [10.43.0.0/16, "2001:db8::/112"]}}, compare: [spec, metadata.generation]}
  - {<<: *widen, set: {spec.cidrs: [10.42.0.0/15]}, status: 422, compare: [reason]}
  - {<<: *table, GET: "/apis/networking.k8s.io/v1/servicecidrs/kubernetes?includeObject=None"}
ranges:
  - &range {POST: "/apis/networking.k8s.io/v1/servicecidrs?dryRun=All", body: {kind: ServiceCIDR, metadata: *global, spec: {cidrs: [192.0.2.0/24, "2001:db8::/112"]}}}
  - {<<: *range, set: {spec.cidrs: [192.0.2.1/24]}, status: 422, compare: [details.causes.0.field]}
  - {<<: *range, set: {spec.cidrs: [192.0.2.0/24, 198.51.100.0/24]}, status: 422, compare: [details.causes.0.field]}
address:
  - &address
    POST: /apis/networking.k8s.io/v1/ipaddresses
    body: {kind: IPAddress, metadata: {name: "2001:db8::1"}, spec: {parentRef: {group: a.test, resource: things, namespace: a, name: b}}}
  - {<<: *table, GET: "/apis/networking.k8s.io/v1/ipaddresses/2001:db8::1?includeObject=None", compare: [rows.0.cells.1, columnDefinitions]}
  - {DELETE: "/apis/networking.k8s.io/v1/ipaddresses/2001:db8::1", compare: []}
  - {<<: *address, set: {metadata.name: "2001:db8:0::1"}, status: 422, compare: [details.causes.0.field]}
  - {<<: *address, set: {metadata.name: a}, status: 422, compare: [details.causes.0.field]}
device-class:
  - {POST: /apis/resource.k8s.io/v1/deviceclasses, body: {kind: DeviceClass, metadata: *global, spec: {selectors: [{cel: {expression: "false"}}]}}, save: a}
  - {PUT: &class "/apis/resource.k8s.io/v1/deviceclasses/${namespace}", body: "${a}", set: {spec.selectors.0.cel.expression: "true"}}
  - {PATCH: *class, type: strategic, body: {spec: {config: [{opaque: {driver: a.test, parameters: {a: [1]}}}]}}}
  - {<<: *table, GET: "/apis/resource.k8s.io/v1/deviceclasses/${namespace}?includeObject=None"}
  - {DELETE: *class, compare: []}
resource-claim:
  - POST: resource.k8s.io/v1/resourceclaims?fieldValidation=Strict
    body: {metadata: {name: a}, spec: &requests {devices: {requests: [{name: a, exactly: {deviceClassName: a.test}}]}}, status: {allocation: {}}}
    save: a
  - {<<: *table, GET: "resource.k8s.io/v1/resourceclaims?includeObject=None"}
  - PUT: resource.k8s.io/v1/resourceclaims/a/status
    body: "${a}"
    set: {status: {allocation: {devices: {results: [{request: a, driver: a.test, pool: p, device: d}]}}}}
  - {PATCH: resource.k8s.io/v1/resourceclaims/a/status, type: strategic, body: {status: {reservedFor: [{apiGroup: a.test, resource: things, name: a, uid: a}]}}}
  - PATCH: resource.k8s.io/v1/resourceclaims/a/status?fieldManager=driver
    type: apply
    body: {apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: a}, status: {devices: [{driver: a.test, pool: p, device: d, conditions: [*condition]}]}}
    compare: [status]
  - {<<: *table, GET: "resource.k8s.io/v1/resourceclaims?includeObject=None"}
  - {DELETE: resource.k8s.io/v1/resourceclaims, compare: [kind]}
  - {GET: resource.k8s.io/v1/resourceclaims/a, status: 404}
resource-claim-template:
  - {POST: resource.k8s.io/v1/resourceclaimtemplates, body: {kind: ResourceClaimTemplate, metadata: {name: a}, spec: {spec: *requests}}, save: a}
  - {PUT: resource.k8s.io/v1/resourceclaimtemplates/a, body: "${a}", set: {metadata.labels: {a: b}}}
  - {<<: *table, GET: "resource.k8s.io/v1/resourceclaimtemplates?includeObject=None"}
resource-slice:
  - POST: /apis/resource.k8s.io/v1/resourceslices
    body: {kind: ResourceSlice, metadata: *global, spec: {driver: a.test, nodeName: "${namespace}", pool: {name: p, generation: 1, resourceSliceCount: 1}, devices: [{name: a}]}}
  - {PATCH: "/apis/resource.k8s.io/v1/resourceslices/${namespace}", type: strategic, body: {spec: {devices: [{name: b, attributes: {index: {int: 0}}}]}}}
  - {<<: *table, GET: "/apis/resource.k8s.io/v1/resourceslices?includeObject=None&fieldSelector=spec.driver=a.test,spec.nodeName=${namespace}"}
binding:
  - {<<: *bind, status: 404, compare: [reason]}
  - {POST: v1/pods, body: {kind: Pod, metadata: {name: a}, spec: *held}, compare: []}
  - {<<: *bind, set: {metadata.name: b}, status: 400, compare: [reason]}
  - {<<: *bind, set: {metadata.uid: other}, status: 409, compare: [reason]}
  - {<<: *bind, POST: "v1/pods/a/binding?dryRun=All"}
  - {GET: v1/pods/a, compare: [spec.nodeName]}
  - *bind
  - {GET: v1/pods/a, compare: [spec.nodeName]}
  - {<<: *bind, status: 409, compare: [reason]}
binding-of-a-gated-pod:
  - {POST: v1/pods, body: {kind: Pod, metadata: {name: a}, spec: {<<: *held, schedulingGates: [{name: a.test/hold}]}}, compare: []}
  - {<<: *bind, status: 409, compare: [reason]}
