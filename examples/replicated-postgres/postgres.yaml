# PostgreSQL on a replicated volume, on port 30432 of every node. It needs three nodes, and drbd-utils on at least two.
# It accepts any client without a password, so use it only on a test cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  serviceName: postgres
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      # Only so that you know which node to switch off: the second one of the testbed, or of Vagrant.
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [host2, skein2]}]
      containers:
        - name: postgres
          image: postgres:15-alpine
          env:
            - {name: PGDATA, value: /data/postgres}
            - {name: POSTGRES_HOST_AUTH_METHOD, value: trust}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: replicated
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 256Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  type: NodePort
  selector: {app: postgres}
  ports: [{port: 5432, nodePort: 30432}]
