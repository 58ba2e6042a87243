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
      volumes:
        - {name: config, configMap: {name: second}}
        - {name: srv, hostPath: {path: /srv}}
        # conda-forge's build is linked with the C library, which the image lacks.
        - {name: lib, hostPath: {path: /lib}}
        - {name: lib64, hostPath: {path: /lib64, type: DirectoryOrCreate}}
      containers:
        - name: scheduler
          image: small:1
          command: [/srv/kube-scheduler, --config=/config/config.yaml, --authentication-skip-lookup]
          readinessProbe: {httpGet: {scheme: HTTPS, port: 10259, path: /readyz}, periodSeconds: 2}
          volumeMounts:
            - {name: config, mountPath: /config}
            - {name: srv, mountPath: /srv}
            - {name: lib, mountPath: /lib, readOnly: true}
            - {name: lib64, mountPath: /lib64, readOnly: true}
