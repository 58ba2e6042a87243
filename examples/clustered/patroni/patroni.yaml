# PostgreSQL under Patroni, with its leader lock in skein's API. Clients use patroni:5432. First create the password:
#
#   skein create secret generic patroni --from-literal password=...
apiVersion: v1
kind: ServiceAccount
metadata: {name: patroni}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni}
rules:
  - {apiGroups: [""], resources: [endpoints], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [services], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, name: patroni, namespace: default}]
---
apiVersion: v1
kind: Service
metadata: {name: patroni}
spec:
  # No selector: the leader writes its address into the Endpoints.
  ports: [{name: postgres, port: 5432}]
---
apiVersion: v1
kind: Service
metadata: {name: patroni-members}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: patroni}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: patroni}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: patroni}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: patroni}
spec:
  serviceName: patroni-members
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: patroni}}
  template:
    metadata:
      labels: {app: patroni, one-per-node: patroni, cluster-name: patroni}
    spec:
      serviceAccountName: patroni
      # Patroni would read a Service's PATRONI_* variables as settings.
      enableServiceLinks: false
      securityContext: {fsGroup: 65534, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {one-per-node: patroni}}
      containers:
        - name: patroni
          image: clustered:1
          command: [sh, -ec]
          args:
            - |
              cat >/tmp/patroni.yaml <<END
              scope: patroni
              name: $NAME
              kubernetes:
                namespace: $NAMESPACE
                labels: {app: patroni}
                use_endpoints: true
                pod_ip: $ADDRESS
                ports: [{name: postgres, port: 5432}]
              restapi: {listen: "0.0.0.0:8008", connect_address: "$ADDRESS:8008"}
              bootstrap:
                initdb: [data-checksums, {encoding: UTF8}]
                dcs:
                  ttl: 20
                  loop_wait: 2
                  retry_timeout: 8
                  # A commit waits for every healthy standby, and always for one.
                  synchronous_mode: true
                  synchronous_mode_strict: true
                  synchronous_node_count: 2
                  postgresql:
                    use_pg_rewind: true
                    parameters: {jit: "off", max_wal_size: 256MB, max_slot_wal_keep_size: 256MB, wal_sender_timeout: 10s}
              postgresql:
                listen: 0.0.0.0:5432
                connect_address: $ADDRESS:5432
                bin_dir: /usr/lib/postgresql/15/bin
                data_dir: /data/postgres
                pgpass: /tmp/pgpass
                parameters: {unix_socket_directories: /tmp}
                pg_hba: [host all all all scram-sha-256, host replication replicator all scram-sha-256]
              END
              exec patroni /tmp/patroni.yaml
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: patroni, key: password}}}
            - {name: PATRONI_REPLICATION_USERNAME, value: replicator}
            - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: patroni, key: password}}}
            - {name: PATRONI_RESTAPI_USERNAME, value: patroni}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: patroni, key: password}}}
          readinessProbe:
            httpGet: {path: /readiness, port: 8008}
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
