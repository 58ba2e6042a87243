# Prometheus alert rules for skein. docs/operate/monitoring.md describes the metrics.
groups:
  - name: skein
    rules:
      - alert: SkeinNodeDown
        expr: max by (name) (skein_node_down) == 1
        for: 15s
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.name }} or its agent is down. See 'skein cluster status'."}
      - alert: SkeinNodeUnfit
        expr: max by (name, reason) (skein_node_unfit) == 1
        for: 15s
        labels: {severity: warning}
        annotations: {summary: "Node {{ $labels.name }} is unfit ({{ $labels.reason }}). See 'skein cluster status'."}
      - alert: SkeinProblem
        expr: max by (kind, namespace, name) (skein_problem) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.kind }} {{ $labels.name }} has a problem. See 'skein why -A'."}
      - alert: SkeinAgentUnreachable
        expr: up{job="skein"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "Prometheus cannot scrape {{ $labels.node }}."}
      - alert: SkeinNoLeader
        expr: skein_raft_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.node }} has no leader, so it cannot write or schedule."}
      - alert: SkeinQuorumAtRisk
        expr: skein_raft_is_leader == 1 and skein_raft_voters > 1 and skein_raft_voters_reachable <= floor(skein_raft_voters / 2) + 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The cluster loses its quorum if one more voter fails."}
      - alert: SkeinFrequentElections
        expr: max(changes(skein_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations: {summary: "The leader keeps changing. See 'skein cluster history'."}
      - alert: SkeinSlowWrites
        expr: histogram_quantile(0.99, sum by (le) (rate(skein_raft_write_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Writes take more than half a second. Check the voters' disks."}
      - alert: SkeinStoreNearlyFull
        expr: max(skein_store_bytes / skein_store_limit_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The cluster state has reached 80 % of its limit. Delete unused objects."}
      - alert: SkeinDiskNearlyFull
        expr: skein_disk_available_bytes / skein_disk_capacity_bytes < 0.1 or skein_raft_disk_full == 1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "The data disk of {{ $labels.node }} is nearly full."}
      - alert: SkeinApiErrors
        expr: sum(rate(skein_api_requests_total{code=~"5.."}[5m])) / sum(rate(skein_api_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "More than 5 % of API requests fail."}
      - alert: SkeinPodsUnscheduled
        expr: max(skein_pods{state="unscheduled"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Some pods fit on no node. See 'skein get events -A'."}
      - alert: SkeinImagesAtRisk
        expr: max by (state) (skein_images_at_risk) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Some images are {{ $labels.state }}. See 'skein cluster status'."}
      - alert: SkeinReplicatedVolumeUnhealthy
        expr: min by (persistentvolume, namespace, persistentvolumeclaim) (skein_replicated_volume_healthy) == 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The replicated volume {{ $labels.persistentvolume }} of {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} is not healthy. See 'skein doctor'."}
      - alert: SkeinBackupFailing
        expr: max(skein_backup_overdue) > 0 or max(skein_backup_last_result{result!="complete"}) > 0 or max(skein_backup_check_result{result!="passed"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The last backup failed, is partial or is overdue, or the repository has not passed its check. See 'skein backup status'."}
      - alert: SkeinDnsFailures
        expr: sum by (node) (rate(skein_dns_responses_total{code="SERVFAIL"}[5m])) / sum by (node) (rate(skein_dns_responses_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "DNS queries fail on {{ $labels.node }}. Check its upstream servers."}
      - alert: SkeinIngressErrors
        expr: sum by (ingress) (rate(skein_ingress_requests_total{code="5xx"}[5m])) / sum by (ingress) (rate(skein_ingress_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "More than 5 % of the requests to {{ $labels.ingress }} fail."}
      - alert: SkeinNodeCertificateExpiring
        expr: skein_node_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: critical}
        annotations: {summary: "The certificate of {{ $labels.node }} was not renewed. See 'skein cluster status'."}
      - alert: SkeinIngressCertificateExpiring
        expr: min by (host) (skein_ingress_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate for {{ $labels.host }} expires within a week."}
