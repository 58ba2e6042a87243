# Three members of etcd, without authentication. Clients use http://etcd:2379.
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  selector: {app: etcd}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd-members}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: etcd}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: etcd}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: etcd}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd-members
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata:
      labels: {app: etcd, one-per-node: etcd}
    spec:
      # etcd would read a Service's ETCD_* variables as settings.
      enableServiceLinks: false
      securityContext: {fsGroup: 65534, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {one-per-node: etcd}}
      containers:
        - name: etcd
          image: clustered:1
          command: [sh, -ec]
          args:
            - |
              peers=etcd-0=http://etcd-0.etcd-members:2380,etcd-1=http://etcd-1.etcd-members:2380,etcd-2=http://etcd-2.etcd-members:2380
              exec etcd --name "$NAME" --data-dir /data/etcd --initial-cluster "$peers" \
                --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "http://$NAME.etcd-members:2380" \
                --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls "http://$NAME.etcd-members:2379" \
                --pre-vote --auto-compaction-retention 1h --logger zap
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          readinessProbe:
            httpGet: {path: /health, port: 2379}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
