# A server on every node, whose responses name the port that was reached.
apiVersion: v1
kind: Namespace
metadata: {name: testbed-freshness}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: witness, namespace: testbed-freshness}
spec:
  selector: {matchLabels: {app: witness}}
  template:
    metadata: {labels: {app: witness}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      containers:
        - name: witness
          image: testbed-busybox:1
          command:
            - sh
            - -ec
            - |
              for port in 8080 8081 8082 9080 9081 9082; do
                mkdir -p /www/$port
                echo $port >/www/$port/index.html
                httpd -p $port -h /www/$port
              done
              exec sleep 2147483647
