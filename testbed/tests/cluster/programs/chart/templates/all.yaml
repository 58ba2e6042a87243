apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  annotations:
    skein.dev/rollback-on-failure: "true"
spec:
  {{- with .Values.replicas }}
  replicas: {{ . }}
  {{- end }}
  progressDeadlineSeconds: {{ .Values.deadlineSeconds }}
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
      annotations:
    spec:
      terminationGracePeriodSeconds: 0
      hostNetwork: false
      containers:
        - name: c
          image: small:1
          command: [sh, -c, {{ quote .Values.command }}]
          ports: [{containerPort: 8080}]
          resources: {requests: {cpu: 0.01}}
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
          envFrom: [{secretRef: {name: web}}]
          {{- if .Values.debug }}
          env: [{name: DEBUG, value: "1"}]
          {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Secret
metadata:
  name: web
stringData:
  PASSWORD: hunter2
{{- if .Values.debug }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: debug
{{- end }}
