apiVersion: skein.dev/v1
kind: Network
metadata:
  labels:
    skein.dev/stack: tally
  name: tally_back
spec:
  internal: true
---
apiVersion: skein.dev/v1
kind: Network
metadata:
  labels:
    skein.dev/stack: tally
  name: tally_front
spec: {}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    skein.dev/name: tally_data
    skein.dev/volume: named
  labels:
    skein.dev/stack: tally
  name: tally-data-4bdc7846
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 1Gi
---
apiVersion: v1
data:
  content: ZXhhbXBsZQo=
kind: Secret
metadata:
  labels:
    skein.dev/stack: tally
  name: tally-token
---
apiVersion: v1
data:
  content: |
    #!/bin/sh
    [ "$QUERY_STRING" = "$(cat /run/secrets/token)" ] || exec printf 'Status: 403 Forbidden\n\n'
    case $0 in *add) busybox date >> /data/records; esac
    printf 'Content-Type: text/plain\n\n'
    cat /data/records | busybox wc -l
kind: ConfigMap
metadata:
  labels:
    skein.dev/stack: tally
  name: tally-db
---
apiVersion: v1
data:
  content: |
    #!/bin/sh
    count=$(wget -qO- "http://db/cgi-bin/count?$(cat /run/secrets/token)") || exit
    printf 'Content-Type: text/plain\n\nrecords: %s\n' "$count"
kind: ConfigMap
metadata:
  labels:
    skein.dev/stack: tally
  name: tally-web
---
apiVersion: apps/v1
kind: Deployment
metadata:
  annotations:
    skein.dev/deferred-task: none
    skein.dev/first-hostname: tally-db-1
    skein.dev/stable-address: 'true'
  labels:
    skein.dev/service: db
    skein.dev/stack: tally
  name: tally-db
spec:
  replicas: 1
  selector:
    matchLabels:
      skein.dev/service: db
      skein.dev/stack: tally
  strategy:
    type: Recreate
  template:
    metadata:
      annotations:
        skein.dev/filled: v0
        skein.dev/network: tally_back
        skein.dev/network-aliases: db,tally_db,tasks.db
      labels:
        skein.dev/service: db
        skein.dev/stack: tally
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: storage
                operator: In
                values:
                - 'true'
      automountServiceAccountToken: false
      containers:
      - args:
        - httpd
        - -f
        - -p
        - '0.0.0.0:80'
        - -h
        - /app
        env: []
        image: busybox:1.37
        imagePullPolicy: IfNotPresent
        livenessProbe:
          exec:
            command:
            - busybox
            - nc
            - 127.0.0.1
            - '80'
          failureThreshold: 3
          periodSeconds: 2
          timeoutSeconds: 30
        name: db
        ports: []
        resources:
          limits: {}
          requests:
            cpu: '0'
            memory: '0'
        securityContext: {}
        startupProbe:
          exec:
            command:
            - busybox
            - nc
            - 127.0.0.1
            - '80'
          failureThreshold: 4
          periodSeconds: 2
          timeoutSeconds: 30
        volumeMounts:
        - mountPath: /data
          name: v0
          readOnly: false
        - mountPath: /run/secrets/token
          name: secrets-0
          readOnly: true
          subPath: content
        - mountPath: /app/cgi-bin/add
          name: configs-0
          readOnly: true
          subPath: content
        - mountPath: /app/cgi-bin/count
          name: configs-1
          readOnly: true
          subPath: content
      dnsConfig:
        options:
        - name: ndots
          value: '0'
      enableServiceLinks: false
      restartPolicy: Always
      shareProcessNamespace: true
      terminationGracePeriodSeconds: 10
      volumes:
      - name: v0
        persistentVolumeClaim:
          claimName: tally-data-4bdc7846
      - name: secrets-0
        secret:
          defaultMode: 292
          secretName: tally-token
      - configMap:
          defaultMode: 365
          name: tally-db
        name: configs-0
      - configMap:
          defaultMode: 365
          name: tally-db
        name: configs-1
---
apiVersion: v1
kind: Service
metadata:
  annotations:
    skein.dev/any-node-port: 'true'
    skein.dev/network: tally_front
  labels:
    skein.dev/service: web
    skein.dev/stack: tally
  name: tally-web
spec:
  ports:
  - name: tcp-8080
    nodePort: 8080
    port: 8080
    protocol: TCP
    targetPort: 80
  selector:
    skein.dev/service: web
    skein.dev/stack: tally
  type: NodePort
---
apiVersion: apps/v1
kind: Deployment
metadata:
  annotations:
    skein.dev/deferred-task: none
    skein.dev/depends-on: '{"db":"healthy"}'
    skein.dev/first-hostname: tally-web-1
    skein.dev/rollback-on-failure: 'true'
    skein.dev/stable-address: 'true'
  labels:
    skein.dev/service: web
    skein.dev/stack: tally
  name: tally-web
spec:
  replicas: 3
  selector:
    matchLabels:
      skein.dev/service: web
      skein.dev/stack: tally
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    type: RollingUpdate
  template:
    metadata:
      annotations:
        skein.dev/network: tally_front
        skein.dev/network-aliases: tally_web,tasks.web,web
        skein.dev/sandbox: '{"networks":[{"aliases":["tally_web","tasks.web","web"],"network":"tally_front"},{"aliases":["tally_web","tasks.web","web"],"network":"tally_back"}]}'
      labels:
        skein.dev/service: web
        skein.dev/stack: tally
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - httpd
        - -f
        - -p
        - '0.0.0.0:80'
        - -h
        - /app
        env: []
        image: busybox:1.37
        imagePullPolicy: IfNotPresent
        livenessProbe:
          exec:
            command:
            - busybox
            - nc
            - 127.0.0.1
            - '80'
          failureThreshold: 3
          periodSeconds: 2
          timeoutSeconds: 30
        name: web
        ports: []
        resources:
          limits: {}
          requests:
            cpu: '0'
            memory: '0'
        securityContext: {}
        startupProbe:
          exec:
            command:
            - busybox
            - nc
            - 127.0.0.1
            - '80'
          failureThreshold: 4
          periodSeconds: 2
          timeoutSeconds: 30
        volumeMounts:
        - mountPath: /run/secrets/token
          name: secrets-0
          readOnly: true
          subPath: content
        - mountPath: /app/cgi-bin/index.cgi
          name: configs-0
          readOnly: true
          subPath: content
      dnsConfig:
        options:
        - name: ndots
          value: '0'
      enableServiceLinks: false
      restartPolicy: Always
      shareProcessNamespace: true
      terminationGracePeriodSeconds: 10
      volumes:
      - name: secrets-0
        secret:
          defaultMode: 292
          secretName: tally-token
      - configMap:
          defaultMode: 365
          name: tally-web
        name: configs-0
---
apiVersion: apps/v1
kind: Deployment
metadata:
  annotations:
    skein.dev/deferred-task: none
    skein.dev/depends-on: '{"db":"healthy"}'
    skein.dev/first-hostname: tally-worker-1
    skein.dev/stable-address: 'true'
  labels:
    skein.dev/service: worker
    skein.dev/stack: tally
  name: tally-worker
spec:
  replicas: 1
  selector:
    matchLabels:
      skein.dev/service: worker
      skein.dev/stack: tally
  strategy:
    type: Recreate
  template:
    metadata:
      annotations:
        skein.dev/network: tally_back
        skein.dev/network-aliases: tally_worker,tasks.worker,worker
      labels:
        skein.dev/service: worker
        skein.dev/stack: tally
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - sh
        - -c
        - while sleep 1; do wget -qO- "http://db/cgi-bin/add?$$(cat /run/secrets/token)"; done
        env: []
        image: busybox:1.37
        imagePullPolicy: IfNotPresent
        name: worker
        ports: []
        resources:
          limits: {}
          requests:
            cpu: '0'
            memory: '0'
        securityContext: {}
        volumeMounts:
        - mountPath: /run/secrets/token
          name: secrets-0
          readOnly: true
          subPath: content
      dnsConfig:
        options:
        - name: ndots
          value: '0'
      enableServiceLinks: false
      restartPolicy: Always
      shareProcessNamespace: true
      terminationGracePeriodSeconds: 10
      volumes:
      - name: secrets-0
        secret:
          defaultMode: 292
          secretName: tally-token
