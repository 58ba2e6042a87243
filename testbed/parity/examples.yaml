# A valid example of each kind, for generated.py. Nothing here starts a pod. `skip` leaves fields to another example.
.templates:
  - &meta {name: a}
  - &global {name: "${namespace}-a"}
  - &labels {app: a}
  - &selector {matchLabels: *labels, matchExpressions: [{key: app, operator: In, values: [a]}]}
  - &containers [{name: a, image: "a:1"}]
  - &gates [{name: a.test/hold}]
  - &template {metadata: {labels: *labels}, spec: {schedulingGates: *gates, nodeSelector: {a.test/none: a}, containers: *containers}}
  - &once {spec: {restartPolicy: Never, schedulingGates: *gates, containers: *containers}}
  - &claim {storageClassName: none, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - &nodes {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [a]}]}]}
  - &rules [{apiGroups: [""], resources: [pods], verbs: [get]}]
  - &pod {path: v1/pods, type: core.v1.Pod}
  # kube-apiserver adds these two to a pod that lacks them.
  - &ready {key: node.kubernetes.io/not-ready, operator: Exists}
  - &reachable {key: node.kubernetes.io/unreachable, operator: Exists}
  - &held {automountServiceAccountToken: false, tolerations: [*ready, *reachable], schedulingGates: *gates, containers: *containers}
  - &inner [metadata, spec.template.spec.]

namespace: {path: /api/v1/namespaces, type: core.v1.Namespace, body: {kind: Namespace, metadata: *global}}
node:
  path: /api/v1/nodes
  type: core.v1.Node
  patched: false
  skip: [metadata, spec.taints.1.]
  body: {kind: Node, metadata: *global, spec: {taints: [{key: a, value: b, effect: NoSchedule}, {key: node.kubernetes.io/not-ready, effect: NoSchedule}]}}
config-map:
  path: v1/configmaps
  type: core.v1.ConfigMap
  body:
    kind: ConfigMap
    metadata:
      name: a
      labels: *labels
      finalizers: [a.test/a, a.test/b, a.test/c]
      ownerReferences: [{apiVersion: a.test/v1, kind: A, name: a, uid: a, controller: true}, {apiVersion: a.test/v1, kind: A, name: b, uid: b}]
    data: {a: b}
secret: {path: v1/secrets, type: core.v1.Secret, skip: [metadata], body: {kind: Secret, metadata: *meta, data: {a: Yg==}}}
immutable-secret: {path: v1/secrets, type: core.v1.Secret, skip: [metadata], body: {kind: Secret, metadata: *meta, immutable: true, data: {a: Yg==}}}
service-account: {path: v1/serviceaccounts, type: core.v1.ServiceAccount, skip: [metadata], body: {kind: ServiceAccount, metadata: *meta}}
pod:
  <<: *pod
  skip: [metadata, spec.containers.0., spec.tolerations.1., spec.tolerations.2.]
  body:
    kind: Pod
    metadata: *meta
    spec:
      <<: *held
      securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]}
      dnsConfig: {options: [{name: ndots, value: "1"}]}
      hostAliases: [{ip: 192.0.2.1, hostnames: [a]}]
      tolerations: [{key: a, operator: Equal, value: b, effect: NoExecute}, *ready, *reachable]
pod-container:
  <<: *pod
  skip: [metadata, spec.a, spec.d, spec.e, spec.h, spec.im, spec.n, spec.o, spec.p, spec.r, spec.s, spec.t, spec.v, spec.initContainers.0.]
  body:
    kind: Pod
    metadata: *meta
    spec:
      <<: *held
      volumes: [{name: a, emptyDir: {}}]
      initContainers: [{name: b, image: "a:1"}]
      containers:
        - name: a
          image: a
          ports: [{name: web, containerPort: 80}]
          env:
            - {name: A, value: a}
            - {name: B, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
            - {name: C, valueFrom: {secretKeyRef: {name: a, key: a}}}
          envFrom: [{configMapRef: {name: a}}]
          resources: {limits: {memory: 4Gi}, requests: {cpu: 100m}}
          volumeMounts: [{name: a, mountPath: /a}]
          livenessProbe: {httpGet: {port: web, httpHeaders: [{name: A, value: a}]}}
          readinessProbe: {grpc: {port: 80}}
          lifecycle: {preStop: {sleep: {seconds: 1}}}
          securityContext: {capabilities: {drop: [ALL]}, allowPrivilegeEscalation: false}
pod-volumes:
  <<: *pod
  patched: false
  skip: [metadata, spec.a, spec.c, spec.d, spec.e, spec.h, spec.i, spec.n, spec.o, spec.p, spec.r, spec.s, spec.t]
  body:
    kind: Pod
    metadata: *meta
    spec:
      <<: *held
      volumes:
        - {name: a, emptyDir: {}}
        - {name: b, configMap: {name: a, items: [{key: a, path: a}]}}
        - {name: c, secret: {secretName: a}}
        - {name: d, hostPath: {path: /a}}
        - {name: e, persistentVolumeClaim: {claimName: a}}
        - {name: f, downwardAPI: {items: [{path: a, fieldRef: {fieldPath: metadata.name}}]}}
        - {name: g, projected: {sources: [{serviceAccountToken: {path: a}}, {secret: {name: a}}]}}
        - {name: h, ephemeral: {volumeClaimTemplate: {spec: *claim}}}
pod-placement:
  <<: *pod
  patched: false
  skip: [metadata, spec.ac, spec.au, spec.c, spec.d, spec.e, spec.h, spec.i, spec.n, spec.o, spec.p, spec.r, spec.s, spec.te, spec.tol, spec.v]
  body:
    kind: Pod
    metadata: {name: a, labels: {a: b}}
    spec:
      <<: *held
      affinity:
        nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: *nodes}
        podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: a, labelSelector: {matchLabels: *labels}}}]}
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: *labels}}]
pod-template:
  path: v1/podtemplates
  type: core.v1.PodTemplate
  skip: [metadata, template.spec.containers.1., template.spec.containers.2., template.spec.containers.0.env., template.spec.containers.0.ports., template.spec.volumes.]
  body:
    kind: PodTemplate
    metadata: *meta
    template:
      spec:
        volumes: [{name: a, emptyDir: {}}, {name: b, emptyDir: {}}]
        containers:
          - {name: a, image: "a:1", ports: [{containerPort: 80}, {containerPort: 90}], env: [{name: A}, {name: B}, {name: C}, {name: D}]}
          - {name: b, image: "a:1"}
          - {name: c, image: "a:1"}
replication-controller:
  path: v1/replicationcontrollers
  type: core.v1.ReplicationController
  skip: *inner
  body: {kind: ReplicationController, metadata: *meta, spec: {replicas: 0, template: *template}}
deployment:
  path: apps/v1/deployments
  type: apps.v1.Deployment
  skip: [metadata, spec.template.spec.containers.0.]
  body: {kind: Deployment, metadata: *meta, spec: {replicas: 0, selector: *selector, template: *template, strategy: {rollingUpdate: {maxSurge: 1}}}}
replica-set:
  path: apps/v1/replicasets
  type: apps.v1.ReplicaSet
  skip: *inner
  body: {kind: ReplicaSet, metadata: *meta, spec: {replicas: 0, selector: {matchLabels: *labels}, template: *template}}
stateful-set:
  path: apps/v1/statefulsets
  type: apps.v1.StatefulSet
  skip: [metadata, spec.template., spec.volumeClaimTemplates.0.metadata.]
  body:
    kind: StatefulSet
    metadata: *meta
    spec:
      replicas: 0
      selector: {matchLabels: *labels}
      template: *template
      updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}
      volumeClaimTemplates: [{metadata: {name: a}, spec: *claim}]
daemon-set:
  path: apps/v1/daemonsets
  type: apps.v1.DaemonSet
  skip: [metadata, spec.template.]
  body: {kind: DaemonSet, metadata: *meta, spec: {selector: {matchLabels: *labels}, template: *template, updateStrategy: {rollingUpdate: {maxUnavailable: 2}}}}
controller-revision:
  path: apps/v1/controllerrevisions
  type: apps.v1.ControllerRevision
  skip: [metadata]
  body: {kind: ControllerRevision, metadata: *meta, revision: 2, data: {a: b}}
job:
  path: batch/v1/jobs
  type: batch.v1.Job
  skip: [metadata, spec.template.spec., spec.template.metadata.]
  body:
    kind: Job
    metadata: *meta
    spec:
      suspend: true
      template: *once
      podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [1]}}, {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}
indexed-job:
  path: batch/v1/jobs
  type: batch.v1.Job
  skip: [metadata, spec.template]
  body: {kind: Job, metadata: *meta, spec: {suspend: true, template: *once, completionMode: Indexed, completions: 3, successPolicy: {rules: [{succeededCount: 2}]}}}
cron-job:
  path: batch/v1/cronjobs
  type: batch.v1.CronJob
  skip: [metadata, spec.jobTemplate.metadata., spec.jobTemplate.spec.template.]
  body: {kind: CronJob, metadata: *meta, spec: {schedule: "0 0 29 2 *", jobTemplate: {spec: {template: *once}}}}
service:
  path: v1/services
  type: core.v1.Service
  skip: [metadata, spec.ports.1.]
  body: {kind: Service, metadata: *meta, spec: {selector: *labels, ports: [{name: a, port: 80}, {name: b, port: 90}]}}
load-balancer:
  path: v1/services
  type: core.v1.Service
  skip: [metadata, spec.ports.]
  body:
    kind: Service
    metadata: *meta
    spec: {type: LoadBalancer, loadBalancerClass: a.test/a, sessionAffinity: ClientIP, selector: *labels, ports: [{port: 80}]}
endpoints:
  path: v1/endpoints
  type: core.v1.Endpoints
  skip: [metadata]
  body: {kind: Endpoints, metadata: *meta, subsets: [{addresses: [{ip: 10.42.9.9}], ports: [{port: 80}]}]}
endpoint-slice:
  path: discovery.k8s.io/v1/endpointslices
  type: discovery.v1.EndpointSlice
  skip: [metadata]
  body: {kind: EndpointSlice, metadata: *meta, addressType: IPv4, endpoints: [{addresses: [10.42.9.9]}], ports: [{port: 80}]}
ingress:
  path: networking.k8s.io/v1/ingresses
  type: networking.v1.Ingress
  skip: [metadata]
  body:
    kind: Ingress
    metadata: *meta
    spec:
      ingressClassName: none
      tls: [{hosts: [a.test], secretName: b}]
      rules: [{host: a.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: b, port: {number: 80}}}}]}}]
ingress-class:
  path: /apis/networking.k8s.io/v1/ingressclasses
  type: networking.v1.IngressClass
  skip: [metadata]
  body: {kind: IngressClass, metadata: *global, spec: {controller: a.test/a}}
network-policy:
  path: networking.k8s.io/v1/networkpolicies
  type: networking.v1.NetworkPolicy
  skip: [metadata]
  body:
    kind: NetworkPolicy
    metadata: *meta
    spec:
      podSelector: {matchLabels: *labels}
      ingress: [{from: [{ipBlock: {cidr: 192.0.2.0/24}}, {podSelector: {}}], ports: [{port: 80}]}]
claim: {path: v1/persistentvolumeclaims, type: core.v1.PersistentVolumeClaim, skip: [metadata], body: {kind: PersistentVolumeClaim, metadata: *meta, spec: *claim}}
volume:
  path: /api/v1/persistentvolumes
  type: core.v1.PersistentVolume
  skip: [metadata, spec.nodeAffinity.required.]
  body:
    kind: PersistentVolume
    metadata: *global
    spec: {storageClassName: other, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], local: {path: /a}, nodeAffinity: {required: *nodes}}
csi-volume:
  path: /api/v1/persistentvolumes
  type: core.v1.PersistentVolume
  skip: [metadata]
  body:
    kind: PersistentVolume
    metadata: *global
    spec: {storageClassName: other, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: a.test, volumeHandle: a}}
csi-driver: {path: /apis/storage.k8s.io/v1/csidrivers, type: storage.v1.CSIDriver, skip: [metadata], body: {kind: CSIDriver, metadata: *global, spec: {}}}
csi-node:
  path: /apis/storage.k8s.io/v1/csinodes
  type: storage.v1.CSINode
  skip: [metadata]
  body: {kind: CSINode, metadata: *global, spec: {drivers: [{name: a.test, nodeID: a, topologyKeys: [a.test/zone], allocatable: {count: 1}}]}}
storage-capacity:
  path: storage.k8s.io/v1/csistoragecapacities
  type: storage.v1.CSIStorageCapacity
  skip: [metadata]
  body: {kind: CSIStorageCapacity, metadata: *meta, storageClassName: a, nodeTopology: *selector}
volume-attachment:
  path: /apis/storage.k8s.io/v1/volumeattachments
  type: storage.v1.VolumeAttachment
  skip: [metadata]
  body: {kind: VolumeAttachment, metadata: *global, spec: {attacher: a.test, nodeName: a, source: {persistentVolumeName: a}}}
attributes-class:
  path: /apis/storage.k8s.io/v1/volumeattributesclasses
  type: storage.v1.VolumeAttributesClass
  skip: [metadata]
  body: {kind: VolumeAttributesClass, metadata: *global, driverName: a.test, parameters: {a: b}}
device-class:
  path: /apis/resource.k8s.io/v1/deviceclasses
  type: resource.v1.DeviceClass
  skip: [metadata]
  body: {kind: DeviceClass, metadata: *global, spec: {selectors: [{cel: {expression: "true"}}]}}
resource-claim:
  path: resource.k8s.io/v1/resourceclaims
  type: resource.v1.ResourceClaim
  skip: [metadata]
  body:
    kind: ResourceClaim
    metadata: *meta
    spec: {devices: {requests: [{name: b, exactly: {deviceClassName: a}}, {name: c, firstAvailable: [{name: a, deviceClassName: a}]}]}}
resource-slice:
  path: /apis/resource.k8s.io/v1/resourceslices
  type: resource.v1.ResourceSlice
  skip: [metadata]
  body: {kind: ResourceSlice, metadata: *global, spec: {driver: a.test, allNodes: true, pool: {name: p, resourceSliceCount: 1}, devices: [{name: b}]}}
flow-schema:
  path: /apis/flowcontrol.apiserver.k8s.io/v1/flowschemas
  type: flowcontrol.v1.FlowSchema
  skip: [metadata]
  body:
    kind: FlowSchema
    metadata: *global
    spec:
      priorityLevelConfiguration: {name: exempt}
      distinguisherMethod: {type: ByUser}
      rules:
        - subjects: [{kind: User, user: {name: nobody}}, {kind: ServiceAccount, serviceAccount: {namespace: a, name: "*"}}]
          resourceRules: [{verbs: [get], apiGroups: ["*"], resources: [pods], namespaces: [a]}]
          nonResourceRules: [{verbs: ["*"], nonResourceURLs: [/a/*]}]
priority-level:
  path: /apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations
  type: flowcontrol.v1.PriorityLevelConfiguration
  skip: [metadata]
  body: {kind: PriorityLevelConfiguration, metadata: *global, spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}}
service-range:
  path: /apis/networking.k8s.io/v1/servicecidrs
  type: networking.v1.ServiceCIDR
  # Patches would race with the controller that adds a finalizer.
  patched: false
  skip: [metadata]
  body: {kind: ServiceCIDR, metadata: *global, spec: {cidrs: [10.43.255.0/24]}}
address:
  path: /apis/networking.k8s.io/v1/ipaddresses
  type: networking.v1.IPAddress
  skip: [metadata]
  body: {kind: IPAddress, metadata: {name: 192.0.2.1}, spec: {parentRef: {resource: things, name: a}}}
storage-class:
  path: /apis/storage.k8s.io/v1/storageclasses
  type: storage.v1.StorageClass
  skip: [metadata]
  body: {kind: StorageClass, metadata: *global, provisioner: a.test/a}
disruption-budget:
  path: policy/v1/poddisruptionbudgets
  type: policy.v1.PodDisruptionBudget
  skip: [metadata]
  body: {kind: PodDisruptionBudget, metadata: *meta, spec: {minAvailable: 2, selector: *selector}}
autoscaler:
  path: autoscaling/v2/horizontalpodautoscalers
  type: autoscaling.v2.HorizontalPodAutoscaler
  skip: [metadata]
  body:
    kind: HorizontalPodAutoscaler
    metadata: *meta
    spec:
      maxReplicas: 2
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: b}
      metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}]
      behavior: {scaleDown: {policies: [{type: Pods, value: 2, periodSeconds: 60}]}}
autoscaler-v1:
  path: autoscaling/v1/horizontalpodautoscalers
  type: autoscaling.v1.HorizontalPodAutoscaler
  skip: [metadata, spec.scaleTargetRef]
  body: {kind: HorizontalPodAutoscaler, metadata: *meta, spec: {maxReplicas: 2, targetCPUUtilizationPercentage: 50, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: b}}}
priority-class:
  path: /apis/scheduling.k8s.io/v1/priorityclasses
  type: scheduling.v1.PriorityClass
  skip: [metadata]
  body: {kind: PriorityClass, metadata: *global, value: 2}
runtime-class: {path: /apis/node.k8s.io/v1/runtimeclasses, type: node.v1.RuntimeClass, skip: [metadata], body: {kind: RuntimeClass, metadata: *global, handler: b}}
lease: {path: coordination.k8s.io/v1/leases, type: coordination.v1.Lease, skip: [metadata], body: {kind: Lease, metadata: *meta, spec: {holderIdentity: b}}}
role: {path: rbac.authorization.k8s.io/v1/roles, type: rbac.v1.Role, skip: [metadata], body: {kind: Role, metadata: *meta, rules: *rules}}
cluster-role:
  path: /apis/rbac.authorization.k8s.io/v1/clusterroles
  type: rbac.v1.ClusterRole
  skip: [metadata, rules.]
  body: {kind: ClusterRole, metadata: *global, rules: *rules}
role-binding:
  path: rbac.authorization.k8s.io/v1/rolebindings
  type: rbac.v1.RoleBinding
  skip: [metadata]
  body: {kind: RoleBinding, metadata: *meta, roleRef: {kind: Role, name: b}, subjects: [{kind: ServiceAccount, name: b}]}
cluster-role-binding:
  path: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings
  type: rbac.v1.ClusterRoleBinding
  skip: [metadata]
  body: {kind: ClusterRoleBinding, metadata: *global, roleRef: {kind: ClusterRole, name: none}, subjects: [{kind: User, name: nobody}]}
event:
  path: v1/events
  type: core.v1.Event
  skip: [metadata]
  body: {kind: Event, metadata: *meta, involvedObject: {kind: Pod, namespace: "${namespace}", name: b}, message: b, source: {component: b}}
structured-event:
  path: events.k8s.io/v1/events
  type: events.v1.Event
  skip: [metadata]
  body:
    kind: Event
    metadata: *meta
    eventTime: "${minute}:00.000000Z"
    regarding: {kind: Pod, namespace: "${namespace}", name: b}
    reportingController: a.test/a
    reportingInstance: b
    action: B
    reason: B
    type: Normal
quota:
  path: v1/resourcequotas
  type: core.v1.ResourceQuota
  skip: [metadata]
  body:
    kind: ResourceQuota
    metadata: *meta
    spec: {hard: {pods: "1"}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [a]}]}}
limit-range:
  path: v1/limitranges
  type: core.v1.LimitRange
  skip: [metadata]
  body: {kind: LimitRange, metadata: *meta, spec: {limits: [{type: Container, min: {cpu: 100m}, max: {cpu: "2"}}]}}
# These webhooks match no kind, so they are never called.
mutating-webhook:
  path: /apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations
  type: admissionregistration.v1.MutatingWebhookConfiguration
  skip: [metadata]
  body:
    kind: MutatingWebhookConfiguration
    metadata: *global
    webhooks: &webhooks
      - name: a.b.test
        sideEffects: None
        admissionReviewVersions: [v1]
        clientConfig: {service: {namespace: "${namespace}", name: none}}
        rules: [{operations: [CREATE], apiGroups: [none.test], apiVersions: [v1], resources: [things]}]
validating-webhook:
  path: /apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations
  type: admissionregistration.v1.ValidatingWebhookConfiguration
  skip: [metadata]
  body: {kind: ValidatingWebhookConfiguration, metadata: *global, webhooks: *webhooks}
# This policy has no binding, and this binding has no policy.
admission-policy:
  path: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies
  type: admissionregistration.v1.ValidatingAdmissionPolicy
  patched: false
  skip: [metadata]
  body:
    kind: ValidatingAdmissionPolicy
    metadata: *global
    spec:
      matchConstraints: {resourceRules: [{operations: [CREATE], apiGroups: [none.test], apiVersions: [v1], resources: [things]}]}
      validations: [{expression: "true"}]
admission-policy-binding:
  path: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings
  type: admissionregistration.v1.ValidatingAdmissionPolicyBinding
  skip: [metadata]
  body:
    kind: ValidatingAdmissionPolicyBinding
    metadata: *global
    spec: {policyName: none, validationActions: [Audit], paramRef: {name: a, parameterNotFoundAction: Allow}}
api-service:
  path: /apis/apiregistration.k8s.io/v1/apiservices
  type: apiregistration.v1.APIService
  patched: false
  skip: [metadata]
  body:
    kind: APIService
    metadata: {name: "v1.${namespace}.test"}
    spec: {group: "${namespace}.test", version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: "${namespace}", name: none}}
definition:
  path: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  type: apiextensions.v1.CustomResourceDefinition
  skip: [metadata]
  body:
    kind: CustomResourceDefinition
    metadata: {name: "things.${namespace}.test"}
    spec:
      group: ${namespace}.test
      scope: Namespaced
      names: {plural: things, kind: Thing}
      versions:
        - name: v1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object}}
          additionalPrinterColumns: [{name: A, type: string, jsonPath: .a}]
          subresources: {scale: {specReplicasPath: .spec.a, statusReplicasPath: .status.a}}
