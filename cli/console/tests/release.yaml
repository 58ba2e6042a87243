# Objects with names as long as a chart makes them. Most of them are broken, each in its own way.
apiVersion: v1
kind: Namespace
metadata: { name: payments-production-europe-west }
---
apiVersion: v1
kind: Secret
metadata: { name: database-credentials, namespace: payments-production-europe-west }
stringData: { password: hunter2 }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: quarterly-release-payment-gateway-server-configuration, namespace: payments-production-europe-west }
data:
  mode: <img src=x onerror=alert(3)>
  server.conf: |
    listen 8080
    workers 4
  windows.ini: "[a]\r\nb=1\r\n"
binaryData: { seed: AAEC }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: quarterly-release-payment-gateway-server, namespace: payments-production-europe-west }
spec:
  replicas: 3
  selector: { matchLabels: { app.kubernetes.io/component: server } }
  template:
    metadata: { labels: { app.kubernetes.io/component: server } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: server
          image: testbed-busybox:1
          command: [sh, -c, 'httpd -p 8080 -h /www; while sleep 1; do echo "request $((i += 1))"; done']
          volumeMounts: [{ name: config, mountPath: /config }]
      volumes: [{ name: config, configMap: { name: quarterly-release-payment-gateway-server-configuration } }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: quarterly-release-payment-gateway-settlement-worker, namespace: payments-production-europe-west }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/component: worker } }
  template:
    metadata: { labels: { app.kubernetes.io/component: worker } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: worker
          image: testbed-busybox:1
          command: [sleep, "9999"]
          env: [{ name: PASSWORD, valueFrom: { secretKeyRef: { name: database-credentials, key: pasword } } }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: quarterly-release-payment-gateway-fraud-detection, namespace: payments-production-europe-west }
spec:
  selector: { matchLabels: { app.kubernetes.io/component: fraud } }
  template:
    metadata: { labels: { app.kubernetes.io/component: fraud } }
    spec:
      nodeSelector: { example.org/accelerator: large }
      containers: [{ name: model, image: "registry.example.org/payments/machine-learning/fraud-detection:2026.12.1" }]
---
apiVersion: v1
kind: Service
metadata: { name: quarterly-release-payment-gateway-server, namespace: payments-production-europe-west }
spec:
  selector: { app.kubernetes.io/component: server }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: quarterly-release-payment-gateway-server-metrics, namespace: payments-production-europe-west }
spec:
  selector: { app.kubernetes.io/component: sever }
  ports: [{ port: 9090 }]
---
apiVersion: v1
kind: Service
metadata: { name: quarterly-release-payment-gateway-settlement-worker, namespace: payments-production-europe-west }
spec:
  selector: { app.kubernetes.io/component: worker }
  ports: [{ port: 80 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: quarterly-release-payment-gateway-public, namespace: payments-production-europe-west }
spec:
  rules:
    - host: payment-gateway.production.europe-west.example.org
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: { service: { name: quarterly-release-payment-gateway-server, port: { number: 80 } } }
          - path: /admin
            pathType: Prefix
            backend: { service: { name: quarterly-release-payment-gateway-server, port: { name: admin } } }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: quarterly-release-payment-gateway-transaction-archive, namespace: payments-production-europe-west }
spec: { storageClassName: glacier, accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
