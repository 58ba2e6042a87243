# The check of what a node has in common with a kubelet's, for checks.sh: one machine with systemd and cgroup v2.
# shellcheck shell=bash disable=SC2154,SC2016

check_kubelet() {
    forget_all
    power_on 1
    install_on 1
    kubelet_add_crun
    quietly 1 skein init
    give 1 "$work/busybox.tar"
    quietly 1 skein image load busybox.tar

    kubelet_logs
    kubelet_series
    kubelet_port_53
    kubelet_life_cycle skein
    kubelet_life_cycle crun
    kubelet_device skein
    kubelet_device crun

    quietly 1 'systemctl stop skein && skein node reset --yes'
    expect "kubelet: left in /var/log after a reset" "$(on 1 find /var/log -maxdepth 1 -name pods -o -name containers)" ""
}

# The machine cannot reach a mirror, and lacks one of crun's libraries.
kubelet_add_crun() {
    local crun
    crun=$(command -v crun)
    on 1 'cat >/usr/bin/crun && chmod +x /usr/bin/crun' <"$crun"
    on 1 'cat >/usr/lib/libyajl.so.2' <"$(ldd "$crun" | grep -o '/[^ ]*libyajl[^ ]*')"

    on 1 'cat >/etc/default/skein' <<<'SKEIN_FLAGS="--runtime-handler crun=/usr/bin/crun"'
    quietly 1 systemctl restart skein
    within 60 "the agent listens" on 1 'curl -so /dev/null --unix-socket /run/skein/agent.sock http://skein/version'
}

kubelet_logs() {
    pod collector host1 'sleep 100000' 'volumes: [{name: log, hostPath: {path: /var/log}}]' \
        'volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}]'
    started collector

    pod writer host1 'echo first line; sleep 100000' 'volumes: [{name: data, emptyDir: {}}]' 'volumeMounts: [{name: data, mountPath: /data}]'
    started writer
    says "kubelet: a later pod's log in the collector" "stdout F first line" 1 \
        'skein exec collector -- sh -c "cat /var/log/containers/writer_default_c-*.log" | cut -d" " -f2-'
}

kubelet_series() {
    quietly 1 'skein exec writer -- busybox dd if=/dev/zero of=/data/file bs=1M count=4 conv=fsync'

    local config
    config=$(on 1 skein kubeconfig)
    sed -n 's/.*client-\(certificate\|key\)-data: *//p' <<<"$config" | while read -r part; do base64 -d <<<"$part"; done >"$work/client.pem"
    testbed shell outside curl -sk --cert "$work/client.pem" "https://$(address 1):10250/metrics/cadvisor" >"$work/series"

    series() { awk -v name="$1{" 'index($0, name) == 1 && /container="c"/ && /pod="writer"/ { sum += $2; found = 1 } END { if (found) printf "%d", sum }' "$work/series"; }
    expect "kubelet: port 10250 has counted 4 MiB of writes" "$(($(series container_fs_writes_bytes_total) >= 4 << 20))" 1
    expect "kubelet: swap in use" "$(series container_memory_swap)" 0
}

kubelet_port_53() {
    pod lan-dns host1 'exec httpd -f -p 0.0.0.0:53 -h /www' 'hostNetwork: true'
    says "kubelet: a pod on the node's port 53" here 1 'curl -s 127.0.0.1:53'
    says "kubelet: cluster DNS beside it" 10.43.0.1 1 \
        'skein exec writer -- busybox nslookup -type=a kubernetes.default.svc.cluster.local | sed -n "s/^Address: //p"'
}

# Runs a pod with this handler through a resize, a restart of the agent, a crash and a graceful stop.
kubelet_life_cycle() {
    local name=with-$1
    local script='trap "echo stopped >/srv/$HOSTNAME; exit" TERM; echo up; until [ -e /exit ]; do sleep 0.2; done; exit 3'
    local limits="skein exec $name -- cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/cpu.max | xargs"
    local larger='{"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "900m", "memory": "96Mi"}, "limits": {"cpu": "900m", "memory": "96Mi"}}}]}}'

    apply <<<"{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: $1}, handler: $1}"
    pod "$name" host1 "$script" "runtimeClassName: $1, volumes: [{name: srv, hostPath: {path: /srv}}]" \
        'resources: {limits: {cpu: 800m, memory: 64Mi}}, volumeMounts: [{name: srv, mountPath: /srv}]'
    started "$name"
    says "kubelet: $1: the log" up 1 "skein logs $name"
    if [ "$1" = crun ]; then
        says "kubelet: crun's own state" running 1 "crun --root /run/skein/pods/$(field "$name" .metadata.uid)/oci list | grep -o running"
    fi

    on 1 "curl -sf --unix-socket /run/skein/agent.sock -X PATCH -H 'Content-Type: application/strategic-merge-patch+json' -d @- \
        http://skein/api/v1/namespaces/default/pods/$name/resize >/dev/null" <<<"$larger"
    says "kubelet: $1: limits after a resize" "$((96 << 20)) 90000 100000" 1 "$limits"

    quietly 1 systemctl restart skein
    says "kubelet: $1: limits after the agent's restart" "$((96 << 20)) 90000 100000" 1 "$limits"
    expect "kubelet: $1: restarts so far" "$(field "$name" '.status.containerStatuses[0].restartCount')" 0

    # The command may be killed with its container.
    on 1 "skein exec $name -- busybox touch /exit" || true
    says "kubelet: $1: the exit code before a restart" 3 1 \
        "skein get pod $name -o jsonpath='{.status.containerStatuses[0].lastState.terminated.exitCode}'"
    says "kubelet: $1: limits after the restart" "$((96 << 20)) 90000 100000" 1 "$limits"

    remove "$name"
    says "kubelet: $1: a graceful stop" stopped 1 "cat /srv/$name"
}

# A CDI device under cgroup v2's device filter. The machine's disk stands in for it.
kubelet_device() {
    local name=device-$1

    on 1 'install -D -m 0644 /dev/stdin /var/run/cdi/disk.yaml' <<<'{cdiVersion: 0.6.0, kind: example.com/disk, devices: [{name: a, containerEdits: {
        deviceNodes: [{path: /dev/lent, hostPath: /dev/vda, permissions: r}],
        hooks: [{hookName: createContainer, path: /usr/bin/touch, args: [touch, /srv/hooked]}]}}]}'
    within 30 "the device is published" quietly 1 'skein get node host1 -o json | grep example.com/disk' >/dev/null

    pod "$name" host1 'exec sleep 100000' "runtimeClassName: $1, terminationGracePeriodSeconds: 0" 'resources: {limits: {example.com/disk: 1}}'
    started "$name"
    quietly 1 'rm /srv/hooked && systemctl daemon-reload'

    says "kubelet: $1: bytes read from a CDI device" 512 1 "skein exec $name -- head -c512 /dev/lent | wc -c"
    expect "kubelet: $1: opening it for writing" \
        "$(refusal on 1 "skein exec $name -- sh -c ': >>/dev/lent'" </dev/null | grep -o 'not permitted')" "not permitted"
    remove "$name"
}
