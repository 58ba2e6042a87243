# The kinds that sequences.py writes to. To add one, give it:
#   path, kind   its collection, as in a case, and its kind
#   setup        steps to run first, such as creating a CustomResourceDefinition
#   base         the fields that it is created with, which no write removes
#   fields       groups of alternative fragments; a write combines one fragment each from a few groups. Keys must not contain dots
#   status       the same for /status, if it has one
#   scale        the replica counts for /scale, if it has one
#   compare      the paths to compare besides the metadata
#   controlled   true if controllers write it too, so that updates must be unconditional
.templates:
  - &label-a [{metadata: {labels: {a: "1"}}}, {metadata: {labels: {a: "2"}}}]
  - &label-b [{metadata: {labels: {b: "1"}}}]
  - &annotation [{metadata: {annotations: {a: "1"}}}, {metadata: {annotations: {a: "2", b: "1"}}}]
  - &condition {type: A, status: "True", reason: A, message: a, lastTransitionTime: "2020-01-01T00:00:00Z"}

config-map:
  path: v1/configmaps
  kind: ConfigMap
  compare: [data, binaryData]
  base: {data: {base: "1"}}
  fields:
    - *label-a
    - *label-b
    - *annotation
    - [{metadata: {finalizers: [a.test/a]}}]
    - [{metadata: {finalizers: [a.test/b]}}]
    - [{metadata: {finalizers: [a.test/c, a.test/d]}}, {metadata: {finalizers: [a.test/d, a.test/c]}}]
    - [{data: {a: "1"}}, {data: {a: "2"}}]
    - [{data: {b: "1"}}, {data: {b: ""}}]
    - [{binaryData: {c: YQ==}}, {binaryData: {c: Yg==}}]

secret:
  path: v1/secrets
  kind: Secret
  compare: [data, type]
  fields:
    - *label-a
    - *annotation
    - [{data: {a: YQ==}}, {data: {a: Yg==}}, {stringData: {a: a}}]
    - [{stringData: {b: a}}, {stringData: {b: b}}]
    - [{type: Opaque}]

service-account:
  path: v1/serviceaccounts
  kind: ServiceAccount
  compare: [secrets, imagePullSecrets, automountServiceAccountToken]
  fields:
    - *label-a
    - [{secrets: [{name: a}]}]
    - [{secrets: [{name: b}]}]
    - [{secrets: [{name: c}]}]
    - [{imagePullSecrets: [{name: a}]}, {imagePullSecrets: [{name: b}]}]
    - [{automountServiceAccountToken: true}, {automountServiceAccountToken: false}]

service:
  path: v1/services
  kind: Service
  compare: [spec, status]
  base: {spec: {ports: [{name: base, port: 10}]}}
  fields:
    - *label-a
    - [{spec: {selector: {a: "1"}}}, {spec: {selector: {a: "2", b: "1"}}}]
    - [{spec: {ports: [{name: a, port: 53}]}}, {spec: {ports: [{name: a, port: 53, protocol: TCP, targetPort: dns}]}}]
    - [{spec: {ports: [{name: b, port: 53, protocol: UDP}]}}, {spec: {ports: [{name: c, port: 53, protocol: UDP}]}}]
    - [{spec: {ports: [{name: d, port: 80, targetPort: 81}]}}, {spec: {ports: [{name: d, port: 80, appProtocol: http}]}}]
    - [{spec: {internalTrafficPolicy: Local}}, {spec: {internalTrafficPolicy: Cluster}}]
    - [{spec: {publishNotReadyAddresses: true}}]
  status:
    - [{status: {conditions: [*condition]}}, {status: {conditions: [{<<: *condition, status: "False"}]}}]
    - [{status: {conditions: [{<<: *condition, type: B}]}}, {status: {conditions: [{<<: *condition, type: B, observedGeneration: 1}]}}]
    - *annotation

# Paused, so that its controller writes only the status.
deployment:
  path: apps/v1/deployments
  kind: Deployment
  compare: [spec]
  controlled: true
  scale: [0, 1, 2, 3]
  base:
    spec: {paused: true, selector: {matchLabels: {app: a}}, template: {metadata: {labels: {app: a}}, spec: {containers: [{name: a, image: "a:1"}]}}}
  fields:
    - *label-a
    - [{spec: {replicas: 1}}, {spec: {replicas: 2}}]
    - [{spec: {minReadySeconds: 1}}, {spec: {minReadySeconds: 2}}]
    - [{spec: {strategy: {rollingUpdate: {maxSurge: 1}}}}, {spec: {strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}}}]
    - [{spec: {template: {metadata: {annotations: {a: "1"}}}}}, {spec: {template: {metadata: {labels: {b: "1"}}}}}]
    - [{spec: {template: {spec: {nodeSelector: {a: "1"}}}}}, {spec: {template: {spec: {nodeSelector: {b: "1"}}}}}]
    - [{spec: {template: {spec: {tolerations: [{key: a, operator: Exists}]}}}}]
    - [{spec: {template: {spec: {securityContext: {runAsUser: 0}}}}}, {spec: {template: {spec: {securityContext: {fsGroup: 1}}}}}]
    - [{spec: {template: {spec: {volumes: [{name: a, emptyDir: {}}]}}}}, {spec: {template: {spec: {volumes: [{name: b, configMap: {name: b}}]}}}}]
    - - {spec: {template: {spec: {containers: [{name: b, image: "b:1"}]}}}}
      - {spec: {template: {spec: {containers: [{name: b, image: "b:2", args: [a]}]}}}}
    - - {spec: {template: {spec: {containers: [{name: a, env: [{name: A, value: "1"}, {name: B, value: "1"}]}]}}}}
      - {spec: {template: {spec: {containers: [{name: a, env: [{name: C, value: "1"}, {name: A, value: "2"}]}]}}}}
    - - {spec: {template: {spec: {containers: [{name: a, ports: [{containerPort: 80}]}]}}}}
      - {spec: {template: {spec: {containers: [{name: a, ports: [{containerPort: 80, protocol: TCP, name: web}]}]}}}}
    - - {spec: {template: {spec: {containers: [{name: a, resources: {limits: {cpu: "1"}}}]}}}}
      - {spec: {template: {spec: {containers: [{name: a, resources: {limits: {cpu: "2", memory: 1Gi}}}]}}}}
    - - {spec: {template: {spec: {containers: [{name: a, readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}}]}}}}
      - {spec: {template: {spec: {containers: [{name: a, readinessProbe: {tcpSocket: {port: 81}}}]}}}}

# Without scale: kube-apiserver 1.34 fails every apply to the scale of a custom kind.
widget:
  path: ${namespace}.test/v1/widgets
  kind: Widget
  compare: [spec, status]
  setup:
    - POST: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
      compare: [metadata.managedFields]
      body:
        kind: CustomResourceDefinition
        metadata: {name: "widgets.${namespace}.test"}
        spec:
          group: ${namespace}.test
          scope: Namespaced
          names: {plural: widgets, kind: Widget}
          versions:
            - name: v1
              served: true
              storage: true
              subresources: {status: {}}
              schema:
                openAPIV3Schema:
                  type: object
                  properties:
                    status: {type: object, properties: {size: {type: integer}, phase: {type: string}}}
                    spec:
                      type: object
                      properties:
                        base: {type: string}
                        size: {type: integer, default: 1}
                        limit: {type: integer, nullable: true}
                        list: {type: array, items: {type: string}}
                        tags: {type: array, x-kubernetes-list-type: set, items: {type: string}}
                        selector: {type: object, x-kubernetes-map-type: atomic, additionalProperties: {type: string}}
                        pools: {type: object, additionalProperties: {type: object, properties: {a: {type: integer}, b: {type: integer}}}}
                        free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        ports:
                          type: array
                          x-kubernetes-list-type: map
                          x-kubernetes-list-map-keys: [port, protocol]
                          items: {type: object, required: [port], properties: {port: {type: integer}, protocol: {type: string, default: TCP}, note: {type: string}}}
    - {GET: "${namespace}.test/v1/widgets", retry: true, compare: []}
  base: {spec: {base: a, tags: [base], ports: [{port: 10}], pools: {base: {a: 1}}, free: {base: 1}}}
  fields:
    - *label-a
    - [{spec: {size: 1}}, {spec: {size: 2}}]
    - [{spec: {limit: 1}}, {spec: {limit: 0}}, {spec: {limit: null}}]
    - [{spec: {list: [a]}}, {spec: {list: []}}]
    - [{spec: {tags: [a, b]}}, {spec: {tags: [b, c]}}]
    - [{spec: {selector: {a: "1"}}}, {spec: {selector: {b: "1"}}}]
    - [{spec: {pools: {x: {a: 1}}}}, {spec: {pools: {x: {a: 2, b: 1}}}}]
    - [{spec: {free: {x: {a: 1}}}}, {spec: {free: {x: {b: [1]}}}}, {spec: {free: {z: text}}}]
    - [{spec: {ports: [{port: 53}]}}, {spec: {ports: [{port: 53, protocol: TCP, note: a}, {port: 53, protocol: UDP}]}}]
  status:
    - [{status: {size: 1}}, {status: {size: 2, phase: a}}]
    - [{status: {phase: a}}, {status: {phase: b}}]
