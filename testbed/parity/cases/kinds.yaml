# ReplicationController, PodTemplate, events.k8s.io and CSI objects. Scheduling gates keep pods from starting.
.templates:
  - &table {headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}}
  - &template
    metadata: {labels: {app: a}}
    spec: {schedulingGates: [{name: a.test/hold}], containers: [{name: a, image: "a:1"}]}
  - &controller {POST: v1/replicationcontrollers, body: {kind: ReplicationController, metadata: {name: a}, spec: {template: *template}}}
  - &settled {AWAIT: v1/replicationcontrollers/a, until: {status.replicas: 1, status.observedGeneration: 1}}
  - &pod {POST: v1/pods, body: {kind: Pod, metadata: {name: b, labels: {app: a}}, spec: {schedulingGates: [{name: a.test/hold}], containers: [{name: a, image: "a:1"}]}}, compare: []}
  - &adopted {AWAIT: v1/pods/b, until: {metadata.ownerReferences.0.kind: ReplicationController}}
  - &event
    POST: events.k8s.io/v1/events
    body:
      kind: Event
      metadata: {name: a, labels: {app: a}}
      eventTime: "${minute}:00.000000Z"
      regarding: {kind: Pod, namespace: "${namespace}", name: p}
      reportingController: a.test/a
      reportingInstance: a-1
      action: Pull
      reason: Pulled
      note: pulled
      type: Normal
  - &core-fields [involvedObject, message, reason, reportingComponent, reportingInstance, eventTime, series, apiVersion]

controller:
  - *controller
  - *settled
  - {GET: v1/replicationcontrollers/a/status, compare: [status]}
  - {<<: *table, GET: "v1/replicationcontrollers?includeObject=None", compare: [rows]}
  - {GET: "v1/replicationcontrollers?fieldSelector=status.replicas=1", compare: [items.0.metadata.name]}
  - {GET: v1/replicationcontrollers/a/scale}
  - {PATCH: v1/replicationcontrollers/a/scale, type: merge, body: {spec: {replicas: 2}}, compare: [spec]}
  - {AWAIT: v1/replicationcontrollers/a, until: {status.replicas: 2, status.observedGeneration: 2}}
controller-invalid:
  - {<<: *controller, set: {spec.selector: {app: b}}, status: 422, compare: [details.causes.0.field]}
  - {<<: *controller, set: {spec.template: null, spec.selector: {app: a}}, status: 422, compare: [details.causes.0.field]}
  - {<<: *controller, set: {spec.template.spec.restartPolicy: Never}, status: 422}
controller-orphans-by-default:
  - *pod
  - {<<: *controller, compare: []}
  - *adopted
  - {DELETE: v1/replicationcontrollers/a, compare: [metadata.finalizers]}
  - {AWAIT: v1/replicationcontrollers/a, until: gone}
  - {GET: v1/pods/b, compare: [metadata.ownerReferences, metadata.deletionTimestamp]}
controller-deletes-its-pods:
  - *pod
  - {<<: *controller, compare: []}
  - *adopted
  - {DELETE: v1/replicationcontrollers/a, body: {orphanDependents: false}, status: 200, compare: []}
  - {AWAIT: v1/pods/b, until: gone}
controller-pod-security:
  - {PATCH: "/api/v1/namespaces/${namespace}", type: merge, set: {metadata.labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/warn: privileged}}, compare: []}
  - {<<: *pod, POST: "v1/pods?dryRun=All", set: {spec.hostPID: true}, status: 403, retry: true}
  - {<<: *controller, set: {spec.template.spec.hostPID: true}, compare: []}
  - {AWAIT: v1/replicationcontrollers/a, until: {status.conditions.0.reason: FailedCreate, status.replicas: 0}}
pod-template:
  - {POST: v1/podtemplates, body: {kind: PodTemplate, metadata: {name: a}, template: *template}}
  - {PATCH: v1/podtemplates/a, type: strategic, set: {template.spec.containers: [{name: a, image: "a:2"}]}}
  - {<<: *table, GET: "v1/podtemplates?includeObject=None", compare: [rows]}
  - {PATCH: v1/podtemplates/a, type: merge, set: {template.spec.containers: []}, status: 422}
  - {DELETE: v1/podtemplates/a, compare: []}
event-in-both-versions:
  - *event
  - {GET: v1/events/a, compare: *core-fields}
  - {GET: "events.k8s.io/v1/events?fieldSelector=regarding.name=p,reportingController=a.test/a"}
  - {GET: "events.k8s.io/v1/events?fieldSelector=regarding.name=q"}
  - {GET: "events.k8s.io/v1/events?fieldSelector=involvedObject.name=p", status: 400, compare: []}
  - {GET: "v1/events?fieldSelector=source=a.test/a", compare: [items.0.metadata.name]}
  - {GET: "events.k8s.io/v1/events?watch=true&labelSelector=app", events: 1}
  - {PATCH: events.k8s.io/v1/events/a, type: strategic, body: {series: {count: 2, lastObservedTime: "${minute}:01.000000Z"}}, save: event}
  - {<<: *table, GET: "events.k8s.io/v1/events?fieldSelector=regarding.kind=Pod&includeObject=Object", compare: [rows.0.object, rows.0.cells.3, rows.0.cells.5]}
  - {PUT: events.k8s.io/v1/events/a, body: "${event}", set: {series.count: 3}}
  - {PATCH: events.k8s.io/v1/events/a, type: merge, body: {note: other}, status: 422, compare: [reason]}
  - {DELETE: "events.k8s.io/v1/events?labelSelector=app", compare: [items.0.note, apiVersion]}
  - {GET: v1/events/a, status: 404}
event-of-the-core-version:
  - POST: v1/events
    body: {kind: Event, metadata: {name: a}, involvedObject: {kind: Pod, namespace: "${namespace}", name: p}, message: m, count: 2, source: {component: c}, lastTimestamp: "${minute}:00Z"}
    compare: *core-fields
  - GET: events.k8s.io/v1/events/a
  - {DELETE: events.k8s.io/v1/events/a, compare: [status]}
event-invalid:
  - {<<: *event, set: {eventTime: null}, status: 422, compare: [details.causes.0.field]}
  - {<<: *event, set: {type: Odd}, status: 422, compare: [details.causes.0.field]}
  - {<<: *event, set: {deprecatedCount: 1}, status: 422, compare: [reason]}
  - {<<: *event, POST: "events.k8s.io/v1/events?fieldValidation=Strict", set: {message: m}, status: 400, compare: []}
columns:
  - {<<: *table, GET: v1/replicationcontrollers, compare: [columnDefinitions.1.name, columnDefinitions.7.name, columnDefinitions.8]}
  - {<<: *table, GET: v1/podtemplates, compare: [columnDefinitions.3.name, columnDefinitions.4]}
csi-driver:
  - {POST: /apis/storage.k8s.io/v1/csidrivers, body: {kind: CSIDriver, metadata: {name: "${namespace}"}, spec: {}}}
  - {<<: *table, GET: "/apis/storage.k8s.io/v1/csidrivers/${namespace}?includeObject=None", compare: [rows]}
csi-volume-is-bound:
  - POST: /api/v1/persistentvolumes
    body: {kind: PersistentVolume, metadata: {name: "${namespace}"}, spec: {storageClassName: "${namespace}", capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: a.test, volumeHandle: h}}}
    compare: [spec]
  - POST: v1/persistentvolumeclaims
    body: {kind: PersistentVolumeClaim, metadata: {name: a}, spec: {storageClassName: "${namespace}", volumeName: "${namespace}", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  - {AWAIT: v1/persistentvolumeclaims/a, until: {status.phase: Bound}}
review-as-table:
  <<: *table
  POST: /apis/authorization.k8s.io/v1/selfsubjectaccessreviews
  body: {kind: SelfSubjectAccessReview, spec: {nonResourceAttributes: {path: /, verb: get}}}
  status: 406
  compare: [reason]
status-removes-annotations:
  - {POST: v1/services, body: {kind: Service, metadata: {name: a, annotations: {a: b}}, spec: {ports: [{port: 80}]}}, compare: []}
  - {PATCH: v1/services/a/status, type: json, body: [{op: remove, path: /metadata/annotations}], compare: [metadata.annotations]}
