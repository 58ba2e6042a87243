# The check of checks.sh for the testbed's system `minimal`: a cluster forms on it, and survives the driver's faults.
# shellcheck shell=bash disable=SC2154,SC2016

check_minimal() {
    local started=$SECONDS
    local before n

    testbed down >/dev/null
    tar -xzf target/dist/skein_*.tar.gz -C "$work/tool" --strip-components=1 --wildcards '*/skein'
    SKEIN_BIN=$work/tool/skein testbed up --driver qemu --system minimal --nodes 3 >/dev/null 2>"$work/progress"
    expect "minimal: Ready nodes after $((SECONDS - started)) s" "$(on 1 skein get nodes | grep -cw Ready)" 3
    expect "minimal: the accelerator and the nodes' progress are reported" \
        "$(grep -c '^Accelerator: ' "$work/progress") $(grep -c 'host.: Ready' "$work/progress")" "1 3"
    expect "minimal: the system" "$(on 1 'echo $(stat -fc %T /sys/fs/cgroup) $(pgrep -c systemd)')" "cgroup2fs 0"

    quietly 1 'skein run -d --name kept --restart always testbed-busybox:1 sleep 1000000'
    before=$(on 1 'pgrep -xf "sleep 1000000"')
    testbed stop-agent host1 >/dev/null
    testbed start host1 >/dev/null
    on 1 'kill -KILL "$(cat /etc/sv/skein/supervise/pid)"'
    says "minimal: the container after a stopped and a killed agent" "$before" 1 \
        'skein exec kept true && pgrep -xf "sleep 1000000"'

    quietly 1 "skein exec kept sh -c 'echo synced | dd of=/file conv=fsync'"
    for n in 1 2 3; do
        pull_the_plug $n
    done
    started=$SECONDS
    testbed start >/dev/null
    ok "minimal: all nodes are powered on again after $((SECONDS - started)) s"
    says "minimal: a synced file after a power cut of all nodes" synced 1 'skein exec kept cat /file'
    says "minimal: Ready nodes after it" 3 1 'skein get nodes | grep -cw Ready'
}
