# Three web servers that respond with their names, on port 30000 of every node. First run: skein build -t hello:1 THIS_DIRECTORY
apiVersion: apps/v1
kind: Deployment
metadata: {name: hello}
spec:
  replicas: 3
  selector:
    matchLabels: {app: hello}
  template:
    metadata:
      labels: {app: hello}
    spec:
      terminationGracePeriodSeconds: 1   # as a container's first process, httpd ignores SIGTERM
      containers:
        - name: web
          image: hello:1
          readinessProbe:
            httpGet: {path: /, port: 80}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata: {name: hello}
spec:
  type: NodePort
  selector: {app: hello}
  ports:
    - {port: 80, nodePort: 30000}
