# Admission webhooks and APIServices. No webhook's Service exists, so status 500 shows that a request matched. Configurations
# are cluster-wide: each selects only its case's namespace.
.templates:
  - &rule {operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}
  - &hook
    name: a.example.com
    sideEffects: None
    admissionReviewVersions: [v1]
    clientConfig: {service: {namespace: "${namespace}", name: none}}
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: "${namespace}"}}
    rules: [*rule]
  - &mutating
    POST: /apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations
    body: {kind: MutatingWebhookConfiguration, metadata: {name: "${namespace}"}, webhooks: [*hook]}
    compare: [metadata.generation, webhooks]
  - &validating
    <<: *mutating
    POST: /apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations
    body: {kind: ValidatingWebhookConfiguration, metadata: {name: "${namespace}"}, webhooks: [*hook]}
  - &no-mutating {DELETE: "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/${namespace}", compare: [status]}
  - &no-validating {DELETE: "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/${namespace}", compare: [status]}
  - &invalid {<<: *mutating, status: 422, compare: [reason, details.causes.0.field, details.causes.0.reason]}
  - &map {POST: "v1/configmaps?dryRun=All", body: {kind: ConfigMap, metadata: {name: a}}, compare: [reason]}
  - &matched {status: 500, retry: true, compare: [reason]}
  - &pod {kind: Pod, metadata: {name: p}, spec: {schedulingGates: [{name: never}], containers: [{name: c, image: a}]}}
  - &service
    POST: "/apis/apiregistration.k8s.io/v1/apiservices?dryRun=All"
    body:
      kind: APIService
      metadata: {name: v1.a.test}
      spec: {group: a.test, version: v1, groupPriorityMinimum: 100, versionPriority: 10, service: {namespace: a, name: b}}
    compare: [spec]
  - &invalid-service {<<: *service, status: 422, compare: [reason, details.causes.0.field]}

defaults:
  - *mutating
  - *validating
  - {PATCH: "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/${namespace}", type: strategic, body: {webhooks: [{name: a.example.com, timeoutSeconds: 3}]}, compare: [metadata.generation, webhooks]}
  - {GET: "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/${namespace}", headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}, compare: [rows.0.cells.1, columnDefinitions.1.name, columnDefinitions.1.type]}
  - *no-mutating
  - *no-validating

validation:
  - {<<: *invalid, set: {webhooks.0.name: example.com}}
  - {<<: *invalid, set: {webhooks: [*hook, *hook]}}
  - {<<: *invalid, set: {webhooks.0.sideEffects: null}}
  - {<<: *invalid, set: {webhooks.0.sideEffects: Some}}
  - {<<: *invalid, set: {webhooks.0.failurePolicy: Maybe}}
  - {<<: *invalid, set: {webhooks.0.reinvocationPolicy: Always}}
  - {<<: *invalid, set: {webhooks.0.timeoutSeconds: 31}}
  - {<<: *invalid, set: {webhooks.0.admissionReviewVersions: [v2]}}
  - {<<: *invalid, set: {webhooks.0.clientConfig: {}}}
  - {<<: *invalid, set: {webhooks.0.clientConfig: {url: "http://a.invalid"}}}
  - {<<: *invalid, set: {webhooks.0.clientConfig.service.path: a}}
  - {<<: *invalid, set: {webhooks.0.clientConfig.service.port: 0}}
  - {<<: *invalid, set: {webhooks.0.rules.0.operations: [GET]}}
  - {<<: *invalid, set: {webhooks.0.rules.0.apiGroups: ["*", apps]}}
  - {<<: *invalid, set: {webhooks.0.rules.0.resources: []}}
  - {<<: *invalid, set: {webhooks.0.rules.0.scope: Node}}
  - {<<: *invalid, set: {webhooks.0.objectSelector: {matchExpressions: [{key: a, operator: In}]}}}
  - {<<: *invalid, set: {webhooks.0.matchConditions: [{name: a, expression: "object.metadata.name =="}]}}
  - {<<: *invalid, set: {webhooks.0.matchConditions: [{name: a, expression: "self.a == 1"}]}}
  - {<<: *invalid, set: {webhooks.0.matchConditions: [{name: a, expression: "1 + 1"}]}}
  - {<<: *invalid, set: {webhooks.0.matchConditions: [{expression: "true"}]}}

operations-and-selectors:
  - {<<: *map, POST: v1/configmaps, set: {metadata.name: old, metadata.labels: {a: b}}}
  - {<<: *validating, set: {webhooks.0.rules.0.operations: [CREATE, UPDATE], webhooks.0.objectSelector: {matchLabels: {a: b}}}}
  - {<<: [*matched, *map], set: {metadata.labels: {a: b}}}
  - *map
  - {<<: *matched, PATCH: v1/configmaps/old, type: merge, body: {metadata: {labels: null}}}
  - {<<: *map, POST: "v1/secrets?dryRun=All", body: {kind: Secret, metadata: {name: a, labels: {a: b}}}}
  - {DELETE: v1/configmaps/old, compare: [status]}
  - *no-validating

scope-and-failure-policy:
  - <<: *mutating
    set:
      webhooks:
        - {<<: *hook, failurePolicy: Ignore}
        - {<<: *hook, name: b.example.com, rules: [{<<: *rule, scope: Cluster}]}
        - {<<: *hook, name: c.example.com, rules: [{<<: *rule, operations: [DELETE, UPDATE], resources: [namespaces], scope: Cluster}]}
  - {<<: *matched, DELETE: "/api/v1/namespaces/${namespace}?dryRun=All"}
  - *map
  - *no-mutating

subresources:
  - {POST: v1/pods, body: *pod, compare: [kind]}
  - {<<: *validating, set: {webhooks.0.rules.0: {<<: *rule, operations: ["*"], resources: [pods/exec, pods/eviction, pods/status, serviceaccounts/token]}}}
  - {<<: *matched, GET: "v1/pods/p/exec?command=id&stdout=true"}
  - {<<: *matched, POST: v1/pods/p/eviction, body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: p}}}
  - {<<: *matched, PATCH: v1/pods/p/status, type: merge, body: {status: {message: a}}}
  - {<<: *matched, POST: v1/serviceaccounts/default/token, body: {apiVersion: authentication.k8s.io/v1, kind: TokenRequest}}
  - {PATCH: v1/pods/p, type: merge, body: {metadata: {labels: {a: b}}}, compare: [metadata.labels]}
  - *no-validating

match-policy:
  - <<: *validating
    set:
      webhooks:
        - {<<: *hook, objectSelector: {matchLabels: {a: equivalent}}, rules: [&v1 {<<: *rule, apiGroups: [autoscaling], resources: ["*"]}]}
        - {<<: *hook, name: b.example.com, matchPolicy: Exact, objectSelector: {matchLabels: {a: exact}}, rules: [*v1]}
  - &autoscaler
    <<: *matched
    POST: "autoscaling/v2/horizontalpodautoscalers?dryRun=All"
    body: {kind: HorizontalPodAutoscaler, metadata: {name: a, labels: {a: equivalent}}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}}
  - {<<: *autoscaler, set: {metadata.labels.a: exact}, status: 201}
  - {<<: *autoscaler, POST: "autoscaling/v1/horizontalpodautoscalers?dryRun=All", set: {metadata.labels.a: exact}}
  - *no-validating

match-conditions:
  - <<: *mutating
    set:
      webhooks.0.matchConditions:
        - {name: fails-without-data, expression: "object.data.a == 'b'"}
        - {name: named, expression: "oldObject == null && request.name.startsWith('a') && 'system:masters' in request.userInfo.groups"}
  - {<<: [*matched, *map], set: {data: {a: b}}}
  - {<<: *map, set: {data: {a: c}}}
  - {<<: *map, set: {metadata.name: b}}
  - {<<: *map, status: 403}
  - *no-mutating

controllers:
  - {<<: *mutating, set: {webhooks.0.rules.0.resources: [pods]}}
  - {<<: *matched, POST: "v1/pods?dryRun=All", body: *pod}
  - POST: apps/v1/replicasets
    body: {kind: ReplicaSet, metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {schedulingGates: [{name: never}], containers: [{name: c, image: a}]}}}}
    compare: [kind]
  - {AWAIT: apps/v1/replicasets/a, until: {status.conditions.0.reason: FailedCreate}}
  - {GET: v1/pods, compare: [items]}
  - *no-mutating
  - {AWAIT: apps/v1/replicasets/a, until: {status.replicas: 1}}

api-services:
  - *service
  - {<<: *invalid-service, set: {metadata.name: v2.a.test}}
  - {<<: *invalid-service, set: {spec.versionPriority: 0}}
  - {<<: *invalid-service, set: {spec.groupPriorityMinimum: 20001}}
  - {<<: *invalid-service, set: {spec.service.name: ""}}
  - {<<: *invalid-service, set: {spec.insecureSkipTLSVerify: true, spec.caBundle: YQ==}}
  - {GET: /api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication, compare: [kind]}
