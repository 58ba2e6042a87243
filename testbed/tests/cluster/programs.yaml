# Traefik, Prometheus and Patroni, each with only its service account's token. The programs are in /srv of every node.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: traefik}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: prometheus}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: patroni}}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata: {name: traefik}
  rules:
  - {apiGroups: [""], resources: [services, secrets, nodes], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [get, list, watch]}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  metadata: {name: traefik}
  roleRef: {kind: ClusterRole, name: traefik}
  subjects: [{kind: ServiceAccount, name: traefik, namespace: default}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: prometheus}
  roleRef: {kind: ClusterRole, name: view}
  subjects: [{kind: ServiceAccount, name: prometheus}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  metadata: {name: patroni}
  rules:
  - {apiGroups: [""], resources: [endpoints], verbs: [create, get, list, watch, patch, update]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [services], verbs: [create]}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: patroni}
  roleRef: {kind: Role, name: patroni}
  subjects: [{kind: ServiceAccount, name: patroni}]
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, spec: {controller: traefik.io/ingress-controller}}
- apiVersion: v1
  kind: Pod
  metadata: {name: traefik}
  spec:
    serviceAccountName: traefik
    nodeName: host1
    volumes: [{name: srv, hostPath: {path: /srv}}]
    containers:
    - name: c
      image: postgres-python:15 # for its dynamic loader
      command:
      - /srv/traefik
      - --providers.kubernetesingress
      - --entrypoints.web.address=:8000
      - --metrics.prometheus
      - --global.checknewversion=false
      - --log.level=INFO
      ports: [{containerPort: 8000, hostPort: 8000}, {name: metrics, containerPort: 8080}]
      volumeMounts: [{name: srv, mountPath: /srv}]
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: prometheus}
  data:
    prometheus.yml: |
      global: {scrape_interval: 1s}
      scrape_configs:
      - job_name: pods
        kubernetes_sd_configs: [{role: pod, namespaces: {names: [default]}}]
        relabel_configs:
        - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: metrics, action: keep}
        - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
        - {source_labels: [__meta_kubernetes_pod_label_role], target_label: role}
- apiVersion: v1
  kind: Pod
  metadata: {name: prometheus}
  spec:
    serviceAccountName: prometheus
    nodeName: host1
    volumes: [{name: srv, hostPath: {path: /srv}}, {name: config, configMap: {name: prometheus}}]
    containers:
    - name: c
      image: small:1
      command: [/srv/prometheus, --config.file=/config/prometheus.yml]
      ports: [{containerPort: 9090, hostPort: 9090}]
      volumeMounts: [{name: srv, mountPath: /srv}, {name: config, mountPath: /config}]
# Patroni writes this Service's Endpoints, and keeps its leader lock in them.
- {apiVersion: v1, kind: Service, metadata: {name: db}, spec: {ports: [{name: postgresql, port: 5432}]}}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: db}
  spec:
    replicas: 2
    serviceName: db-config
    selector: {matchLabels: {app: db}}
    volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    template:
      metadata: {labels: {app: db, cluster-name: db}}
      spec:
        serviceAccountName: patroni
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [host1]}]}]
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
        volumes: [{name: srv, hostPath: {path: /srv}}]
        containers:
        - name: c
          image: postgres-python:15
          command:
          - sh
          - -c
          - chown postgres /data; mkdir -p /tmp; chmod 1777 /tmp; exec setpriv --reuid postgres --regid postgres --init-groups python3 -m patroni
          ports: [{name: metrics, containerPort: 8008}]
          volumeMounts: [{name: srv, mountPath: /srv}, {name: data, mountPath: /data}]
          env:
          - {name: PYTHONPATH, value: /srv/patroni}
          - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          - name: PATRONI_CONFIGURATION
            value: |
              scope: db
              name: $(NAME)
              kubernetes: {labels: {app: db}, use_endpoints: true, pod_ip: $(IP), ports: [{name: postgresql, port: 5432}]}
              restapi: {listen: "0.0.0.0:8008", connect_address: "$(IP):8008"}
              bootstrap: {dcs: {ttl: 24, loop_wait: 2, retry_timeout: 10, synchronous_mode: true}}
              postgresql:
                listen: 0.0.0.0:5432
                connect_address: $(IP):5432
                data_dir: /data/db
                pgpass: /tmp/pgpass
                parameters: {unix_socket_directories: /tmp}
                pg_hba: [local all all trust, host all all all trust, host replication all all trust]
                authentication: {superuser: {username: postgres}, replication: {username: standby}}
