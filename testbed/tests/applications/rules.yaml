# One of each kind that is kept and shown, and that nothing acts upon.
apiVersion: v1
kind: ServiceAccount
metadata: {name: rules, labels: {app: x}}
automountServiceAccountToken: false
imagePullSecrets: [{name: reg}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: rules}
rules:
- apiGroups: [""]
  resources: [pods, pods/log]
  verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: rules}
subjects:
- kind: ServiceAccount
  name: rules
- kind: User
  name: jane
roleRef: {kind: Role, name: rules, apiGroup: rbac.authorization.k8s.io}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "system:rules"}
rules:
- nonResourceURLs: [/healthz]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: rules}
subjects:
- {kind: ServiceAccount, name: rules, namespace: default}
- {kind: Group, name: admins, apiGroup: rbac.authorization.k8s.io}
roleRef: {kind: ClusterRole, name: "system:rules", apiGroup: rbac.authorization.k8s.io}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: rules}
value: 1000
globalDefault: false
description: "x"
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: rules}
spec: {attachRequired: false}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: rules}
spec:
  podSelector: {matchLabels: {app: rules}}
  ingress:
  - from: [{podSelector: {}}, {ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}]
    ports: [{port: 80}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: rules}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  minReplicas: 1
  maxReplicas: 5
  metrics:
  - type: Resource
    resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}
  behavior:
    scaleDown: {stabilizationWindowSeconds: 60}
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: old-rules}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 5
  targetCPUUtilizationPercentage: 70
