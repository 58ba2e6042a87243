# Three web servers that respond with their names, on port 30089 of every node.
apiVersion: v1
kind: Namespace
metadata: {name: chaos-example}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: chaos-example}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: busybox:1.37
          command: [sh, -c, "echo hello from $HOSTNAME >/tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: chaos-example}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30089}]
