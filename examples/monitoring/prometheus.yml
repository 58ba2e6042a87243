# Scrapes every skein node from a pod whose service account has the cluster roles system:monitoring and skein:cluster-viewer.
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [alerts.yml]
scrape_configs:
  - &agents
    job_name: skein
    scheme: https
    tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
    authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    kubernetes_sd_configs: [{role: node}]
    relabel_configs: [{source_labels: [__meta_kubernetes_node_name], target_label: node}]
  - <<: *agents
    job_name: cadvisor
    metrics_path: /metrics/cadvisor
