//! The demo's applications, as standard Kubernetes manifests.

use crate::images::Flavor;

pub const NODE_PORT: u16 = 30080;
pub const SINGLE_NODE_PORT: u16 = 30081;
pub const HOLD_SECONDS: u64 = 30;
pub const WEB_REPLICAS: usize = 3;
/// The host that the store keeps its data on.
pub const STORE_HOST: &str = "host2";
pub const KEY_COUNT: usize = 100;

pub fn web(flavor: Flavor) -> String {
    let image = flavor.web_image();
    let container = flavor.web_process();

    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: web, labels: {{ app: web }} }}
spec:
  replicas: {WEB_REPLICAS}
  selector: {{ matchLabels: {{ app: web }} }}
  template:
    metadata: {{ labels: {{ app: web }} }}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - name: {container}
        image: {image}
        ports: [{{ containerPort: 80 }}]
        resources: {{ requests: {{ cpu: 50m, memory: 32Mi }} }}
---
apiVersion: v1
kind: Service
metadata: {{ name: web }}
spec:
  type: NodePort
  selector: {{ app: web }}
  ports: [{{ port: 80, targetPort: 80, nodePort: {NODE_PORT} }}]
"
    )
}

/// One replica, on `node` while that is up.
pub fn single(flavor: Flavor, node: &str) -> String {
    let image = flavor.web_image();
    let container = flavor.web_process();

    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: single, labels: {{ app: single }} }}
spec:
  replicas: 1
  selector: {{ matchLabels: {{ app: single }} }}
  template:
    metadata: {{ labels: {{ app: single }} }}
    spec:
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference:
              matchExpressions: [{{ key: kubernetes.io/hostname, operator: In, values: [{node}] }}]
      terminationGracePeriodSeconds: 5
      containers:
      - name: {container}
        image: {image}
---
apiVersion: v1
kind: Service
metadata:
  name: single
  annotations: {{ skein.dev/hold: {HOLD_SECONDS}s }}
spec:
  type: NodePort
  selector: {{ app: single }}
  ports: [{{ port: 80, nodePort: {SINGLE_NODE_PORT} }}]
"
    )
}

pub fn store(flavor: Flavor) -> String {
    let name = flavor.store_name();
    let image = flavor.store_image();
    let port = flavor.store_port();

    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: {name}, labels: {{ app: {name} }} }}
spec:
  replicas: 1
  selector: {{ matchLabels: {{ app: {name} }} }}
  template:
    metadata: {{ labels: {{ app: {name} }} }}
    spec:
      nodeSelector: {{ kubernetes.io/hostname: {STORE_HOST} }}
      terminationGracePeriodSeconds: 5
      containers:
      - name: {name}
        image: {image}
        ports: [{{ containerPort: {port} }}]
        resources: {{ requests: {{ cpu: 50m, memory: 32Mi }} }}
        volumeMounts: [{{ name: data, mountPath: /data }}]
      volumes:
      - name: data
        hostPath: {{ path: /srv/{name}, type: DirectoryOrCreate }}
---
apiVersion: v1
kind: Service
metadata: {{ name: {name} }}
spec:
  selector: {{ app: {name} }}
  ports: [{{ port: {port} }}]
"
    )
}

pub fn fill(flavor: Flavor) -> String {
    let name = flavor.store_name();
    let image = flavor.store_image();

    let (send, count) = match flavor {
        Flavor::Debian => (r#"echo "$commands" | redis-cli -h $host"#, "redis-cli -h $host DBSIZE"),
        Flavor::BusyBox => (
            r#"echo "$commands" >/body; wget -qO- --post-file /body http://$host/cgi-bin/keys"#,
            "wget -qO- http://$host/cgi-bin/keys",
        ),
    };

    format!(
        "\
apiVersion: batch/v1
kind: Job
metadata: {{ name: fill }}
spec:
  backoffLimit: 4
  template:
    metadata: {{ labels: {{ app: fill }} }}
    spec:
      restartPolicy: Never
      containers:
      - name: fill
        image: {image}
        command:
        - sh
        - -ec
        - |
          host={name}.default.svc.cluster.local
          commands=$(for i in $(seq 1 {KEY_COUNT}); do echo \"SET key:$i value-$i\"; done)
          {send} >/dev/null
          echo \"{name} holds $({count}) keys\"
"
    )
}
