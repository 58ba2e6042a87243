# ValidatingAdmissionPolicies. They are cluster-wide: each selects only its case's namespace. kube-apiserver takes a moment to
# notice a policy or parameter, so the first request after each change is repeated.
.templates:
  - &here {matchLabels: {kubernetes.io/metadata.name: "${namespace}"}}
  - &rule {operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}
  - &policy
    POST: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies
    body: &policy-body
      kind: ValidatingAdmissionPolicy
      metadata: {name: "${namespace}"}
      spec:
        matchConstraints: {namespaceSelector: *here, resourceRules: [*rule]}
        validations: [{expression: "object.metadata.name != 'a'"}]
  - &binding
    POST: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings
    body:
      kind: ValidatingAdmissionPolicyBinding
      metadata: {name: "${namespace}"}
      spec: {policyName: "${namespace}", validationActions: [Deny]}
  - &change-binding {PATCH: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/${namespace}", type: merge, compare: [spec, metadata.generation]}
  - &change-policy {PATCH: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/${namespace}", type: merge, compare: [spec, metadata.generation]}
  - &no-policy {DELETE: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/${namespace}"}
  - &no-binding {DELETE: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/${namespace}"}
  - &checked {AWAIT: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/${namespace}", until: {status.observedGeneration: 1}}
  - &get-policy {GET: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/${namespace}"}
  - &cause [reason, details.causes.0.field, details.causes.0.reason, details.causes.1.field]
  - &invalid {<<: *policy, status: 422, compare: *cause}
  - &invalid-binding {<<: *binding, status: 422, compare: *cause}
  - &map {POST: "v1/configmaps?dryRun=All", body: {kind: ConfigMap, metadata: {name: a}}}
  - &denied {<<: *map, status: 422, retry: true}
  - &allowed {<<: *map, retry: true, compare: [reason]}
  - &secrets {apiVersion: v1, kind: Secret}
  - &pod {kind: Pod, metadata: {name: p}, spec: {schedulingGates: [{name: never}], containers: [{name: c, image: a}]}}
  - &deployment
    kind: Deployment
    metadata: {name: d}
    spec:
      replicas: 0
      selector: {matchLabels: {app: d}}
      template: {metadata: {labels: {app: d}}, spec: {schedulingGates: [{name: never}], containers: [{name: c, image: a}]}}
  - &table {headers: {Accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}, compare: [rows.0.cells, columnDefinitions.1.name, columnDefinitions.1.type, columnDefinitions.2.name]}

discovery: {GET: /apis/admissionregistration.k8s.io/v1}

objects:
  - {<<: *policy, set: {spec.paramKind: *secrets, spec.variables: [{name: a, expression: "1"}]}}
  - {<<: *binding, set: {spec.paramRef: {name: a, parameterNotFoundAction: Allow}, spec.matchResources: {resourceRules: [*rule]}}}
  - *checked
  - {<<: *get-policy, compare: [status]}
  - {<<: [*get-policy, *table]}
  - {<<: *table, GET: "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/${namespace}"}
  - {<<: *change-policy, type: strategic, body: {spec: {variables: [{name: b, expression: "2"}]}}}
  - {<<: *checked, until: {status.observedGeneration: 2}}
  - {<<: *change-binding, body: {spec: {validationActions: [Warn, Audit]}}}
  - PATCH: /apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/${namespace}/status
    type: merge
    body: {spec: {failurePolicy: Ignore}, status: {typeChecking: {expressionWarnings: [{fieldRef: spec, warning: a}]}}}
    compare: [spec.failurePolicy, status, metadata.generation]
  - *no-binding
  - *no-policy

validation:
  - {<<: *invalid, set: {spec.failurePolicy: Maybe}}
  - {<<: *invalid, set: {spec.matchConstraints: null}}
  - {<<: *invalid, set: {spec.matchConstraints.resourceRules: []}}
  - {<<: *invalid, set: {spec.matchConstraints.matchPolicy: Similar}}
  - {<<: *invalid, set: {spec.matchConstraints.resourceRules.0.operations: [GET]}}
  - {<<: *invalid, set: {spec.matchConstraints.resourceRules.0.resourceNames: [a, a]}}
  - {<<: *invalid, set: {spec.matchConstraints.excludeResourceRules: [{<<: *rule, resourceNames: [a/b]}]}}
  - {<<: *invalid, set: {spec.paramKind: {apiVersion: a/b/c, kind: A}}}
  - {<<: *invalid, set: {spec.paramKind: {apiVersion: v1}}}
  - {<<: *invalid, set: {spec.validations: []}}
  - {<<: *invalid, set: {spec.validations.0.expression: " "}}
  - {<<: *invalid, set: {spec.validations.0.expression: "1 +"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "1 + 1"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "params.a == 1"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "request.typo == 1"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "request.name == 1"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "variables.a == 1"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "'a'.matches('(')"}}
  - {<<: *invalid, set: {spec.validations.0.expression: "authorizer.group('').check('get').allowed()"}}
  - {<<: *invalid, set: {spec.validations.0.message: "a\nb"}}
  - {<<: *invalid, set: {spec.validations.0.messageExpression: "1"}}
  - {<<: *invalid, set: {spec.validations.0.messageExpression: "authorizer.path('/').check('get').reason()"}}
  - {<<: *invalid, set: {spec.validations.0.reason: Unauthorized}}
  - {<<: *invalid, set: {spec.variables: [{name: a-b, expression: "1"}]}}
  - {<<: *invalid, set: {spec.variables: [{name: a, expression: variables.b}, {name: b, expression: "1"}]}}
  - {<<: *invalid, set: {spec.variables: [{name: a, expression: "1"}], spec.validations.0.expression: "variables.a == 'a'"}}
  - {<<: *invalid, set: {spec.variables: [{name: a, expression: "true"}], spec.matchConditions: [{name: a, expression: variables.a}]}}
  - {<<: *invalid, set: {spec.matchConditions: [{name: a, expression: "true"}, {name: a, expression: "true"}]}}
  - {<<: *invalid, set: {spec.auditAnnotations: [{key: a/b, valueExpression: "'a'"}]}}
  - {<<: *invalid, set: {spec.auditAnnotations: [{key: a, valueExpression: "1"}]}}
  - {<<: *invalid-binding, set: {spec.policyName: null}}
  - {<<: *invalid-binding, set: {spec.validationActions: []}}
  - {<<: *invalid-binding, set: {spec.validationActions: [Log]}}
  - {<<: *invalid-binding, set: {spec.validationActions: [Deny, Warn]}}
  - {<<: *invalid-binding, set: {spec.paramRef: {name: a}}}
  - {<<: *invalid-binding, set: {spec.paramRef: {parameterNotFoundAction: Deny}}}
  - {<<: *invalid-binding, set: {spec.paramRef: {name: a, selector: {}, parameterNotFoundAction: Deny}}}

messages:
  - <<: *policy
    set:
      spec.variables:
        - {name: name, expression: object.metadata.name}
        - {name: broken, expression: object.missing}
        - {name: ten, expression: "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]"}
      spec.validations:
        - {expression: "variables.name != 'a'"}
        - {expression: "variables.name != 'b'", message: " not b ", reason: Forbidden}
        - {expression: "variables.name != 'c'", messageExpression: "'not ' + variables.name", reason: RequestEntityTooLarge}
        - {expression: "variables.name != 'd'", messageExpression: "'not ' + object.missing", message: fallback}
        - {expression: "variables.name != 'e'", messageExpression: "'two\\nlines'"}
        - {expression: "variables.name != 'f' || object.missing == 1"}
        - {expression: "variables.name != 'g' || variables.broken == 1"}
        - {expression: "variables.name != 'h' || variables.ten.all(g, variables.ten.all(f, variables.ten.all(e, variables.ten.all(d, variables.ten.all(c, variables.ten.all(b, variables.ten.all(a, true)))))))"}
  - *binding
  - *denied
  - {<<: *denied, set: {metadata.name: b}, status: 403}
  - {<<: *denied, set: {metadata.name: c}, status: 413}
  - {<<: *denied, set: {metadata.name: d}}
  - {<<: *denied, set: {metadata.name: e}}
  - {<<: *denied, set: {metadata.name: f}}
  - {<<: *denied, set: {metadata.name: g}}
  - {<<: *denied, set: {metadata.name: h}}
  - {<<: *allowed, set: {metadata.name: z}}
  - {<<: *change-policy, body: {spec: {failurePolicy: Ignore}}}
  - {<<: *allowed, set: {metadata.name: f}}
  - *denied
  - {<<: *change-binding, body: {spec: {validationActions: [Warn]}}}
  - *allowed
  - *no-policy
  - *no-binding

# Each expression that is false or fails gives a warning.
variables:
  - {PATCH: "/api/v1/namespaces/${namespace}", type: merge, body: {metadata: {labels: {tier: gold}}}, compare: [reason]}
  - {POST: rbac.authorization.k8s.io/v1/roles, body: {kind: Role, metadata: {name: r}, rules: [{apiGroups: [""], resources: [configmaps], verbs: [create, approve]}]}}
  - POST: rbac.authorization.k8s.io/v1/rolebindings
    body: {kind: RoleBinding, metadata: {name: r}, roleRef: {kind: Role, name: r}, subjects: [{kind: User, name: ann}, {kind: ServiceAccount, name: bot}]}
  - <<: *policy
    set:
      spec.validations:
        - {expression: "false"}
        - {expression: "request.operation == 'CREATE' && request.name == 'a' && request.dryRun && oldObject == null"}
        - {expression: "request.kind.kind == 'ConfigMap' && request.resource.resource == 'configmaps' && request.requestKind.group == ''"}
        - {expression: "request.userInfo.username == 'ann' && 'system:authenticated' in request.userInfo.groups"}
        - {expression: "request.subResource == ''"}
        - {expression: "request.options.kind == 'CreateOptions'"}
        - {expression: "namespaceObject.metadata.labels.tier == 'gold' && namespaceObject.metadata.name == request.namespace"}
        - {expression: "object.kind == 'ConfigMap' && object.metadata.namespace == request.namespace && has(object.metadata.uid)"}
        - {expression: "type(object.metadata) == map && !has(object.data)"}
        - {expression: "authorizer.requestResource.check('approve').allowed() && !authorizer.requestResource.check('delete').errored()"}
        - {expression: "authorizer.requestResource.subresource('status').check('approve').allowed()"}
        - {expression: "authorizer.group('').resource('configmaps').check('approve').allowed()"}
        - {expression: "authorizer.group('').resource('configmaps').namespace(request.namespace).name('b').labelSelector('a=b').check('approve').allowed()"}
        - {expression: "authorizer.serviceAccount(request.namespace, 'bot').group('').resource('configmaps').namespace(request.namespace).check('approve').allowed()"}
        - {expression: "authorizer.serviceAccount(request.namespace, 'other').group('').resource('configmaps').namespace(request.namespace).check('approve').allowed()"}
        - {expression: "authorizer.path('/version').check('get').allowed() && !authorizer.path('/metrics').check('get').allowed()"}
        - {expression: "type(ip('192.0.2.1')) == net.IP && type(cidr('10.0.0.0/8')) == net.CIDR"}
        - {expression: "false", messageExpression: "[1e21, 1e6, 123456.0, 1e-5, 1.0 / 0.0].map(n, string(n)).join(' ')"}
        - {expression: "false", messageExpression: "'%s'.format([[dyn(1.5), dyn(b'a'), dyn(duration('1s')), dyn(timestamp(0))]])"}
  - *binding
  - {<<: *denied, as: {user: ann}}
  - {<<: *change-binding, body: {spec: {validationActions: [Warn]}}}
  - {<<: *allowed, as: {user: ann}}
  - *no-policy
  - *no-binding

matching:
  - <<: *policy
    set:
      spec.matchConstraints.excludeResourceRules: [{<<: *rule, resourceNames: [excluded]}]
      spec.matchConditions:
        - {name: fails, expression: "object.metadata.name != 'broken' || object.missing == 1"}
        - {name: skips, expression: "!has(object.data)"}
      spec.validations: [{expression: "false"}]
  - {<<: *binding, set: {spec.matchResources: {objectSelector: {matchExpressions: [{key: exempt, operator: DoesNotExist}]}}}}
  - *denied
  - {<<: *denied, set: {metadata.name: broken}}
  - {<<: *allowed, set: {metadata.name: broken, data: {a: b}}}
  - {<<: *allowed, set: {metadata.name: excluded}}
  - {<<: *allowed, set: {metadata.labels: {exempt: "yes"}}}
  - {<<: *allowed, POST: "/api/v1/namespaces/default/configmaps?dryRun=All"}
  - {<<: *change-binding, body: {spec: {matchResources: {resourceRules: [{<<: *rule, resourceNames: [b]}]}}}}
  - *allowed
  - {<<: *denied, set: {metadata.name: b}}
  - *no-binding
  - {<<: *allowed, set: {metadata.name: b}}
  - *no-policy

operations:
  - {POST: v1/pods, body: *pod, compare: [reason]}
  - {POST: apps/v1/deployments, body: *deployment, compare: [reason]}
  - <<: *policy
    set:
      spec.matchConstraints.resourceRules:
        - {operations: [UPDATE, DELETE], apiGroups: [apps], apiVersions: [v1], resources: [deployments, deployments/scale]}
        - {operations: ["*"], apiGroups: [""], apiVersions: [v1], resources: [pods/exec, pods/eviction]}
        - {operations: [CREATE], apiGroups: [autoscaling], apiVersions: [v1], resources: [horizontalpodautoscalers]}
      spec.validations:
        - expression: "false"
          messageExpression: >-
            '%s %s %s: %s, was %s'.format([request.operation, request.kind.kind, request.?subResource.orValue('-'),
            object == null ? 'null' : string(object.apiVersion), oldObject == null ? 'null' : string(oldObject.kind)])
  - *binding
  - {DELETE: "apps/v1/deployments/d?dryRun=All", status: 422, retry: true}
  - {PATCH: apps/v1/deployments/d, type: merge, body: {spec: {paused: true}}, status: 422}
  - {PATCH: apps/v1/deployments/d/scale, type: merge, body: {spec: {replicas: 1}}, status: 422}
  - {GET: "v1/pods/p/exec?command=id&stdout=true", status: 422}
  - {POST: v1/pods/p/eviction, body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: p}}, status: 422}
  - POST: autoscaling/v2/horizontalpodautoscalers
    body: {kind: HorizontalPodAutoscaler, metadata: {name: h}, spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}}}
    status: 422
  - *no-policy
  - *no-binding

params:
  - <<: *policy
    set:
      spec.paramKind: *secrets
      spec.validations: [{expression: "params != null && object.metadata.name in params.data", messageExpression: "'not in ' + params.metadata.name"}]
  - {<<: *binding, set: {spec.paramRef: {name: one, parameterNotFoundAction: Deny}}}
  - {<<: *denied, compare: [reason]}
  - {POST: v1/secrets, body: {kind: Secret, metadata: {name: one, labels: {a: b}}, stringData: {a: x, b: x}}, compare: [reason]}
  - *allowed
  - {<<: *denied, set: {metadata.name: c}}
  - {POST: v1/secrets, body: {kind: Secret, metadata: {name: two, labels: {a: b}}, stringData: {b: x}}, compare: [reason]}
  - {<<: *change-binding, body: {spec: {paramRef: {name: null, namespace: "${namespace}", selector: {matchLabels: {a: b}}}}}}
  - *denied
  - {<<: *allowed, set: {metadata.name: b}}
  - {<<: *change-binding, body: {spec: {paramRef: {selector: {matchLabels: {a: none}}}}}}
  - {<<: *denied, set: {metadata.name: b}}
  - {<<: *change-binding, body: {spec: {paramRef: {parameterNotFoundAction: Allow}}}}
  - *allowed
  - {<<: *change-binding, body: {spec: {paramRef: null}}}
  - *denied
  - *no-policy
  - *no-binding

unknown-param-kind:
  - {<<: *policy, set: {spec.paramKind: {apiVersion: none.test/v1, kind: Missing}}}
  - {<<: *binding, set: {spec.validationActions: [Warn]}}
  - *denied
  - {<<: *change-policy, body: {spec: {failurePolicy: Ignore}}}
  - *allowed
  - *no-policy
  - *no-binding

param-access:
  - POST: /apis/rbac.authorization.k8s.io/v1/clusterroles
    body: {kind: ClusterRole, metadata: {name: "${namespace}"}, rules: [{apiGroups: [admissionregistration.k8s.io], resources: ["*"], verbs: ["*"]}]}
  - POST: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings
    body: {kind: ClusterRoleBinding, metadata: {name: "${namespace}"}, roleRef: {kind: ClusterRole, name: "${namespace}"}, subjects: [{kind: User, name: "${namespace}"}]}
  - {POST: rbac.authorization.k8s.io/v1/roles, body: {kind: Role, metadata: {name: r}, rules: [{apiGroups: [""], resources: [secrets], verbs: [get]}]}}
  - {POST: rbac.authorization.k8s.io/v1/rolebindings, body: {kind: RoleBinding, metadata: {name: r}, roleRef: {kind: Role, name: r}, subjects: [{kind: User, name: "${namespace}"}]}}
  - {<<: *invalid, as: &author {user: "${namespace}"}, set: {spec.paramKind: *secrets}, retry: true}
  - {<<: *invalid-binding, as: *author, set: {spec.paramRef: &own {name: a, namespace: "${namespace}", parameterNotFoundAction: Deny}}}
  - {<<: *policy, set: {spec.paramKind: *secrets}}
  - {<<: *change-policy, as: *author, body: {spec: {failurePolicy: Ignore}}}
  - {<<: *invalid-binding, as: *author, set: {spec.paramRef: {<<: *own, namespace: default}}}
  - {<<: *invalid-binding, as: *author, set: {spec.paramRef: {name: a, parameterNotFoundAction: Deny}}}
  - {<<: *invalid-binding, as: *author, set: {spec.paramRef: {selector: {}, namespace: "${namespace}", parameterNotFoundAction: Deny}}}
  - {<<: *binding, as: *author, set: {spec.paramRef: *own}, retry: true}
  - {<<: *change-binding, as: *author, body: {spec: {paramRef: {namespace: default}}}, status: 422, compare: *cause}
  - *no-policy
  - *no-binding

type-checking:
  - <<: *policy
    set:
      spec.matchConstraints.resourceRules: [{operations: [CREATE], apiGroups: [apps], apiVersions: [v1], resources: [deployments]}]
      spec.validations:
        - {expression: "object.spec.replicas > 1 && object.spec.template.spec.containers.all(c, c.image != object.metadata.labels.a)"}
        - {expression: "object.spec.replicas > '1'", messageExpression: "'has ' + object.spec.replicas"}
        - {expression: "object.spec.typo == 1"}
  - *checked
  - {<<: *get-policy, compare: [status]}
  - *no-policy

custom-kinds:
  - POST: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
    body:
      kind: CustomResourceDefinition
      metadata: {name: "limits.${namespace}.test"}
      spec:
        group: "${namespace}.test"
        scope: Namespaced
        names: {plural: limits, kind: Limit}
        versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {max: {type: integer}}}}}]
    compare: [reason]
  - {POST: "${namespace}.test/v1/limits", body: {kind: Limit, metadata: {name: top}, max: 2}, retry: true, compare: [reason]}
  - <<: *policy
    set:
      spec.paramKind: {apiVersion: "${namespace}.test/v1", kind: Limit}
      spec.matchConstraints.resourceRules: [{operations: [CREATE], apiGroups: ["${namespace}.test"], apiVersions: [v1], resources: [limits]}]
      spec.validations: [{expression: "object.max <= params.max", reason: Forbidden}]
  - {<<: *binding, set: {spec.paramRef: {name: top, parameterNotFoundAction: Deny}}}
  - {POST: "${namespace}.test/v1/limits?dryRun=All", body: {kind: Limit, metadata: {name: a}, max: 3}, status: 403, retry: true}
  - {POST: "${namespace}.test/v1/limits?dryRun=All", body: {kind: Limit, metadata: {name: a}, max: 2}, compare: [reason]}
  - *no-policy
  - *no-binding
  - {DELETE: "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/limits.${namespace}.test", compare: [reason]}

controllers:
  - <<: *policy
    set:
      spec.matchConstraints.resourceRules.0.resources: [pods]
      spec.validations: [{expression: "false", messageExpression: "'not by ' + request.userInfo.username"}]
  - *binding
  - {POST: "v1/pods?dryRun=All", body: *pod, status: 422, retry: true}
  - {POST: apps/v1/replicasets, body: *deployment, set: {kind: ReplicaSet, spec.replicas: 1}, compare: [reason]}
  - {AWAIT: apps/v1/replicasets/d, until: {status.conditions.0.type: ReplicaFailure}}
  - {GET: apps/v1/replicasets/d, compare: [status.conditions.0.reason, status.replicas]}
  - *no-policy
  - {AWAIT: apps/v1/replicasets/d, until: {status.replicas: 1}}
  - *no-binding
