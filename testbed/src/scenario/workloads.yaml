# The workloads that `testbed chaos` checks.
apiVersion: v1
kind: Namespace
metadata: {name: chaos}
---
# A database that syncs each write before it acknowledges it.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database, namespace: chaos}
spec:
  serviceName: database
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: host1}
      containers:
        - name: database
          image: testbed-busybox:1
          command:
            - sh
            - -ec
            - |
              mkdir -p /www/cgi-bin
              cat >/www/cgi-bin/write <<'END'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              printf '\n%s;\n' "$QUERY_STRING" >>/data/log && sync /data/log /data && echo "stored $QUERY_STRING;"
              END
              cat >/www/cgi-bin/read <<'END'
              #!/bin/sh
              printf 'Content-Type: text/plain\r\n\r\n'
              touch /data/log && cat /data/log && echo end
              END
              chmod +x /www/cgi-bin/*
              exec httpd -f -p 80 -h /www
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: database, namespace: chaos}
spec:
  type: LoadBalancer
  selector: {app: database}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: fenced, namespace: chaos}
spec: {clusterIP: None, selector: {app: fenced}}
---
# Fenced pods that record their progress on their node's disk, where no network fault can hide or delay it.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: fenced
  namespace: chaos
  # The hostPath volume holds no data that the pods need, so they do not wait for their node.
  annotations: {skein.dev/failover-delay: "false"}
spec:
  serviceName: fenced
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: fenced}}
  template:
    metadata: {labels: {app: fenced}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: fenced
          image: testbed-busybox:1
          command:
            - sh
            - -c
            - trap exit TERM; while true; do printf '\n%s %s %s;' $HOSTNAME $UID $EPOCHREALTIME >>/progress/log; sleep 0.2; done
          env: [{name: UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]
          volumeMounts: [{name: progress, mountPath: /progress}]
      volumes: [{name: progress, hostPath: {path: /srv/chaos, type: DirectoryOrCreate}}]
---
# A server whose port 8080 a policy allows, and whose port 8081 it denies.
apiVersion: apps/v1
kind: Deployment
metadata: {name: guarded, namespace: chaos}
spec:
  selector: {matchLabels: {app: guarded}}
  template:
    metadata: {labels: {app: guarded}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: testbed-busybox:1
          command: [sh, -ec, "echo guarded >/www/index.html; httpd -p 8081 -h /www; exec httpd -f -p 8080 -h /www"]
          readinessProbe: {httpGet: {port: 8081}, periodSeconds: 2}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: guarded, namespace: chaos}
spec:
  podSelector: {matchLabels: {app: guarded}}
  ingress: [{ports: [{port: 8080}]}]
---
apiVersion: v1
kind: Service
metadata: {name: guarded, namespace: chaos}
spec:
  selector: {app: guarded}
  ports: [{port: 8080}]
---
# Gives the Ingress proxy a shared address.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: guarded, namespace: chaos}
spec:
  rules:
    - host: guarded.chaos.test
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: guarded, port: {number: 8080}}}}]}
---
# A server on a separate network.
apiVersion: skein.dev/v1
kind: Network
metadata: {name: chaos-private}
spec: {cidr: 10.99.0.0/16}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: private, namespace: chaos}
spec:
  selector: {matchLabels: {app: private}}
  template:
    metadata:
      labels: {app: private}
      annotations: {skein.dev/network: chaos-private}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: testbed-busybox:1
          command: [sh, -ec, "echo private >/www/index.html; exec httpd -f -p 8081 -h /www"]
          readinessProbe: {httpGet: {port: 8081}, periodSeconds: 2}
