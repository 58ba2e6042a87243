# The checks of a node's memory protection and of its connection table. Sourced by checks.sh.
# shellcheck shell=bash disable=SC2154,SC2016

raft_term() { on 1 skein cluster status -o json | jq .term; }

# The longest time between two heartbeats of the fenced pod, in whole seconds.
longest_pause() { on "$1" cat /srv/beats | awk 'NR > 1 && $1 - last > longest { longest = $1 - last } { last = $1 } END { print int(longest) }'; }

# How the newest pod of `fill-memory` has ended.
leak_result() {
    on 1 skein get pods -l testbed-leak -o json |
        jq -r '.items[-1].status | select(.phase == "Failed") | .reason // .containerStatuses[0].state.terminated.reason'
}

has_leak_ended() { [ -n "$(leak_result)" ]; }

start_bystanders() {
    apply <<YAML
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: fenced}
spec:
  selector: {matchLabels: {app: fenced}}
  template:
    metadata: {labels: {app: fenced}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [host$1]}]}}
      volumes: [{name: srv, hostPath: {path: /srv}}]
      containers:
        - name: c
          image: busybox:1
          command: [sh, -c, 'while :; do cat /proc/uptime >>/srv/beats; sleep 0.2; done']
          volumeMounts: [{name: srv, mountPath: /srv}]
YAML
    pod within "host$1" '(dd if=/dev/zero bs=1M count=95; sleep 1000000) | tail' \
        'terminationGracePeriodSeconds: 1' 'resources: {requests: {memory: 128Mi}}'

    started fenced-0
    started within

    local uid
    uid=$(field fenced-0 .metadata.uid)
    says "pressure: the pod has a lease" 1 "$1" "grep -c $uid /run/skein/leases.json"
    quietly "$1" "systemd-run --unit freezes sh -c 'while sleep 0.05; do cat /sys/fs/cgroup/skein/limited/pod$uid/cgroup.freeze; done >/run/freezes'"
}

check_pressure() {
    local leader term name
    leader=$(on 1 skein cluster status -o json | jq -r '.leader | ltrimstr("host")')
    term=$(raft_term)
    start_bystanders "$leader"

    pod copier "host$leader" 'for round in 1 2; do dd if=/dev/zero of=/file bs=1M count=700; dd if=/file of=/dev/null bs=1M; done' \
        'restartPolicy: Never' 'resources: {limits: {memory: 2Gi}, requests: {memory: 1Mi}}'
    within 120 "the copies end" on 1 'skein get pod copier | grep -qvE "NAME|Running|Pending|Creating"'
    expect "pressure: a pod that copies large files" "$(field copier .status.phase)" Succeeded
    remove copier

    testbed fill-memory "host$leader" 20 >/dev/null
    within 120 "the slow leak ends" has_leak_ended
    expect "pressure: a slow leak" "$(leak_result)" Evicted
    name=$(on 1 skein get pods -l testbed-leak -o name)
    says "pressure: the node names it" 1 1 "{ skein why node/host$leader || true; } | grep -c 'pod default/${name#pod/} was stopped'"
    testbed heal >/dev/null
    says "pressure: heal deletes it" "" 1 'skein get pods -l testbed-leak -o name'

    testbed fill-memory "host$leader" 1024 >/dev/null
    within 60 "the fast leak ends" has_leak_ended
    expect "pressure: why names a fast leak" \
        "$(on 1 'skein why -A || true' | awk '/leak-host/ && /OutOfMemory|Evicted|was stopped/ { found = "yes" } END { print found }')" yes
    testbed heal >/dev/null

    on "$leader" 'mkdir -p large && cat >large/Dockerfile' <<<$'FROM busybox:1\nRUN dd if=/dev/zero bs=1M count=2000 | tail'
    expect "pressure: a large build" "$(refusal on "$leader" skein build large | grep -c 'the node ran out of memory')" 1

    expect "pressure: the term" "$(raft_term)" "$term"
    expect "pressure: restarts of the other pods" "$(on 1 skein get pods -o json |
        jq '[.items[] | select(.metadata.labels["testbed-leak"] == null) | .status | select(.reason or .containerStatuses[0].restartCount > 0)] | length')" 0
    echo "     the fenced pod paused for at most $(longest_pause "$leader") s"
    expect "pressure: the states of its freezer" "$(on "$leader" 'systemctl stop freezes && sort -u /run/freezes')" 0

    on 1 skein delete statefulset fenced >/dev/null
    remove within
}

conntrack_metric() { on 1 skein get --raw /metrics | awk -v name="skein_conntrack_$1" '{ sub(/\{\}/, "") } $1 == name { print int($2) }'; }

# Each datagram makes an entry, and the oldest ones are evicted once the table is full.
is_table_reported() {
    on 1 "for port in {20000..23000}; do echo >/dev/udp/$(address 2)/\$port; done 2>/dev/null
        { skein why node/host1 || true; } | grep -q 'table of 2048 connections is full'"
}

check_connections() {
    local setting=net.netfilter.nf_conntrack_max
    says "connections: the limit" 131072 1 "sysctl -n $setting"

    # More than the 8,192 that the kernel allows with this much memory.
    expect "connections: responses to short connections" \
        "$(testbed shell outside curl -s -m 5 --fail-early "http://$(address 1):30080/?[1-10000]" | grep -c here)" 10000
    expect "connections: the limit in the metrics" "$(conntrack_metric limit)" 131072

    quietly 1 "sysctl $setting=2048"
    within 60 "why reports the full table" is_table_reported
    expect "connections: drops are counted" "$(($(conntrack_metric drops_total) > 0))" 1

    quietly 1 "sysctl $setting=500000 && systemctl restart skein"
    says "connections: the problem ends" False 1 \
        "skein get node host1 -o 'jsonpath={.status.conditions[?(@.type==\"ConnectionTableFull\")].status}'"
    expect "connections: a higher limit stays" "$(on 1 sysctl -n $setting)" 500000
}
