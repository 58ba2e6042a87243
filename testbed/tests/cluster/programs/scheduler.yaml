# Two replicas of kube-scheduler, with its default feature gates. They avoid host1, from which the test watches.
{apiVersion: v1, kind: ServiceAccount, metadata: {name: second}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: second}
data:
  config.yaml: |
    apiVersion: kubescheduler.config.k8s.io/v1
    kind: KubeSchedulerConfiguration
    leaderElection: {resourceNamespace: default, resourceName: second}
    profiles: [{schedulerName: second}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: second}
spec:
  selector: {matchLabels: {app: second}}
  template:
    metadata: {labels: {app: second}}
    spec:
      serviceAccountName: second
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [host1]}]}]
      volumes: [{name: srv, hostPath: {path: /srv}}, {name: config, configMap: {name: second}}]
      containers:
        - name: scheduler
          image: small:1
          command: [/srv/kube-scheduler, --config=/config/config.yaml, --authentication-skip-lookup]
          readinessProbe: {httpGet: {scheme: HTTPS, port: 10259, path: /readyz}, periodSeconds: 2}
          volumeMounts: [{name: srv, mountPath: /srv}, {name: config, mountPath: /config}]
