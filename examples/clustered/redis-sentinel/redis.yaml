# Three Redis servers with a Sentinel each, without authentication. Clients ask redis-sentinel:26379 for the master "main".
# Sentinel remembers addresses, so each member has a Service. Both programs keep their state in their configuration files, which are
# therefore written only once.
apiVersion: v1
kind: Service
metadata: {name: redis-sentinel}
spec:
  selector: {app: redis}
  ports: [{name: sentinel, port: 26379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-0}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: redis-0}
  ports: [{name: redis, port: 6379}, {name: sentinel, port: 26379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-1}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: redis-1}
  ports: [{name: redis, port: 6379}, {name: sentinel, port: 26379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-2}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: redis-2}
  ports: [{name: redis, port: 6379}, {name: sentinel, port: 26379}]
---
apiVersion: v1
kind: Service
metadata: {name: redis-members}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: redis}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: redis}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis}
spec:
  serviceName: redis-members
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: redis}}
  template:
    metadata:
      labels: {app: redis, one-per-node: redis}
    spec:
      securityContext: {fsGroup: 65534, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {one-per-node: redis}}
      containers:
        - name: redis
          image: clustered:1
          command: [sh, -ec]
          args:
            - |
              address=$(printenv "REDIS_${NAME##*-}_SERVICE_HOST")
              if [ ! -s /data/redis.conf ]; then
                cat >/data/redis.conf <<END
              dir /data
              protected-mode no
              appendonly yes
              appendfsync always
              min-replicas-to-write 1
              min-replicas-max-lag 3
              repl-diskless-sync-delay 0
              replica-announce-ip $address
              END
                [ "$NAME" = redis-0 ] || echo "replicaof $REDIS_0_SERVICE_HOST 6379" >>/data/redis.conf
              fi
              exec redis-server /data/redis.conf
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          readinessProbe:
            exec: {command: [sh, -c, 'case $(redis-cli role) in master* | slave*connected*) ;; *) exit 1 ;; esac']}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
        - name: sentinel
          image: clustered:1
          command: [sh, -ec]
          args:
            - |
              address=$(printenv "REDIS_${NAME##*-}_SERVICE_HOST")
              [ -s /data/sentinel.conf ] || cat >/data/sentinel.conf <<END
              sentinel announce-ip $address
              sentinel monitor main $REDIS_0_SERVICE_HOST 6379 2
              sentinel down-after-milliseconds main 5000
              sentinel failover-timeout main 10000
              END
              exec redis-sentinel /data/sentinel.conf
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          readinessProbe:
            tcpSocket: {port: 26379}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
