# One object of every kind that the console shows.
apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: shop, labels: { app: web } }
spec:
  replicas: 6
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: web
          image: testbed-busybox:1
          command: [httpd, -f, -p, "8080", -h, /www]
          ports: [{ containerPort: 8080 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db, namespace: shop }
spec:
  serviceName: db
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: db
          image: testbed-busybox:1
          command:
            [sh, -c, 'echo "<img src=x onerror=alert(1)>"; while sleep 1; do echo "checkpoint $((i += 1))"; done']
          resources: { requests: { cpu: 10m }, limits: { memory: 64Mi } }
          volumeMounts: [{ name: data, mountPath: /data }]
        - { name: backup, image: "testbed-busybox:1", command: [sh, -c, "echo waiting for changes; sleep 9999"] }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: v1
kind: Service
metadata: { name: db, namespace: shop }
spec: { clusterIP: None, selector: { app: db } }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: logger, namespace: shop }
spec:
  selector: { matchLabels: { app: logger } }
  template:
    metadata: { labels: { app: logger } }
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{ name: logger, image: "testbed-busybox:1", command: [sleep, "9999"] }]
---
apiVersion: batch/v1
kind: CronJob
metadata: { name: report, namespace: shop }
spec:
  schedule: 0 3 1 1 *
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{ name: report, image: "testbed-busybox:1", command: ["true"] }]
---
apiVersion: v1
kind: Pod
metadata: { name: mailer, namespace: default }
spec:
  containers: [{ name: mailer, image: "testbed-busybox:1", command: [sh, -c, "echo no configuration; exit 3"] }]
---
apiVersion: v1
kind: Event
metadata: { name: markup, namespace: default }
involvedObject: { kind: Pod, namespace: default, name: mailer }
type: Warning
reason: Markup
message: <img src=x onerror=alert(1)>
---
apiVersion: v1
kind: Service
metadata: { name: web, namespace: shop }
spec:
  type: NodePort
  selector: { app: web }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: storefront, namespace: shop }
spec:
  rules:
    - host: shop.example.org
      http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: web, port: { number: 80 } } } }] }
