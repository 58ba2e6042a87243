# The scenario's writer. Its label keeps the members off host4, which has no faults.
apiVersion: v1
kind: ServiceAccount
metadata: {name: client}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: client}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: client}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: client}
subjects: [{kind: ServiceAccount, name: client, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  labels: {one-per-node: redis}
spec:
  nodeName: host4
  serviceAccountName: client
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: clustered:1
      command: [python3, -m, ledger, write]
      env:
        - {name: PROGRAM, value: redis}
      ports: [{containerPort: 8080, hostPort: 8080}]
      volumeMounts: [{name: journal, mountPath: /journal}]
  volumes: [{name: journal, emptyDir: {sizeLimit: 64Mi}}]
