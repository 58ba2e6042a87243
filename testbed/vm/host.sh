# The check of skein beside other software on its host, for checks.sh: one Debian 13 machine with systemd, cgroup v2 and AppArmor.
# shellcheck shell=bash disable=SC2154,SC2016

check_host() {
    forget_all debian-13
    host_install
    host_late_disk
    host_unit_order
    host_user_namespace
    give 1 "$work/busybox.tar"
    quietly 1 skein image load busybox.tar
    host_apparmor
    host_oom
    host_v1_hierarchy
}

# The data directory is on a disk of its own, which is not mounted yet.
host_install() {
    power_on 1
    # The machine has no mkfs.ext4.
    truncate -s 4G "$work/disk"
    mkfs.ext4 -qF -E lazy_itable_init=1,lazy_journal_init=1 "$work/disk"
    tar -C "$work" --sparse -cz disk | on 1 'tar -C / -xz && mkdir /var/lib/skein'
    quietly 1 'echo "/disk /var/lib/skein ext4 loop,nofail,noauto" >>/etc/fstab && systemctl daemon-reload'
    install_on 1
    expect "host: the data directory after the service has started" "$(on 1 findmnt -no FSTYPE /var/lib/skein)" ext4
    quietly 1 skein init
}

host_late_disk() {
    local cluster='skein cluster status 2>&1 | grep -oE "^Cluster:.*|not a member"' before
    before=$(on 1 "$cluster")

    quietly 1 'systemctl stop skein var-lib-skein.mount && mv /disk /unplugged'
    expect "host: the service without its disk" "$(on 1 'systemctl start skein 2>/dev/null; systemctl show -P ActiveState skein')" inactive

    quietly 1 'sed -i "\|^/disk |d" /etc/fstab && systemctl daemon-reload && systemctl start skein'
    says "host: an agent whose disk systemd does not know" "not a member" 1 "$cluster"
    quietly 1 mount -o loop /unplugged /var/lib/skein
    says "host: that agent after the disk is mounted" "$before" 1 "$cluster"
}

# systemd stops units in the reverse order, so it is enough to see the order of their start.
host_unit_order() {
    on 1 'cat >/etc/systemd/system/tailscaled.service' <<<$'[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sleep 3'
    # systemctl queues the jobs one by one, and only then waits. An ordering applies only to a job that is already queued.
    quietly 1 'systemctl daemon-reload && systemctl stop skein && systemctl start tailscaled skein'

    local vpn agent
    vpn=$(on 1 systemctl show -P ActiveEnterTimestampMonotonic tailscaled)
    agent=$(on 1 systemctl show -P InactiveExitTimestampMonotonic skein)
    expect "host: the agent starts after a slow VPN" "$((vpn > 0 && agent >= vpn))" 1
    expect "host: the unit is ordered after" "$(on 1 systemctl show -P After skein | grep -o remote-fs.target)" remote-fs.target
    within 60 "the agent answers" on 1 'skein get nodes &>/dev/null'
}

host_user_namespace() {
    quietly 1 'systemd-run --unit=nested unshare --map-root-user --mount --net skein agent --data /var/tmp/nested --run /run/nested'
    says "host: init in a user namespace" "unprivileged LXC container" 1 \
        'SKEIN_SOCKET=/run/nested/agent.sock skein init 2>&1 | grep -o "unprivileged LXC container"'
    quietly 1 systemctl stop nested
}

# The image's /opt/cat is BusyBox at the path of tcpdump, for which the machine has a profile.
host_apparmor() {
    local read='/opt/cat /www/index.html >/dev/null 2>&1 && echo allowed || echo denied'
    on 1 'mkdir -p image && cat >image/Dockerfile' <<DOCKERFILE
FROM busybox:1
RUN mkdir -p /usr/bin /opt && busybox cp /bin/busybox /usr/bin/tcpdump && busybox ln -s /usr/bin/tcpdump /opt/cat
RUN ($read) >/built
DOCKERFILE
    quietly 1 skein build -t tcpdump:1 image

    run_with() { on 1 "skein run --rm $1 tcpdump:1 sh -c '${2:-$read}' 2>&1" </dev/null; }
    expect "host: the program of an unconfined container" "$(run_with '--security-opt apparmor=unconfined')" denied
    expect "host: the program of a build step and a default container" "$(run_with '' "cat /built; $read" | xargs)" "allowed allowed"
    expect "host: the program of a privileged container that names the profile" \
        "$(run_with '--privileged --security-opt apparmor=skein-default')" allowed
    expect "host: a mount with SYS_ADMIN" "$(run_with '--cap-add SYS_ADMIN' 'mount -t tmpfs x /www && echo mounted')" mounted

    IMAGE=tcpdump:1 pod probed host1 'exec sleep 1000000' 'terminationGracePeriodSeconds: 0' \
        'readinessProbe: {exec: {command: [/opt/cat, /www/index.html]}, timeoutSeconds: 30}'
    started probed 60
    says "host: the program of an exec" allowed 1 "skein exec probed -- sh -c '$read'"
    quietly 1 'printf skein-default >/sys/kernel/security/apparmor/.remove'
    says "host: the program of an exec after the profile was unloaded" allowed 1 "skein exec probed -- sh -c '$read'"
    remove probed

    host_named_profile
    host_without_parser
}

host_named_profile() {
    pod named host1 'exec sleep 1000000' \
        'terminationGracePeriodSeconds: 0, securityContext: {appArmorProfile: {type: Localhost, localhostProfile: custom}}'
    says "host: a pod whose profile is missing" "is not loaded" 1 'skein get pod named -o json | grep -om1 "is not loaded"'
    on 1 'apparmor_parser -rq' <<<'profile custom flags=(attach_disconnected) { file, signal, }'
    says "host: that pod after its profile is loaded" "custom (enforce)" 1 'skein exec named -- cat /proc/1/attr/current'
    remove named
}

host_without_parser() {
    local verdict='skein doctor | grep apparmor | grep -oE "run under the profile|apparmor_parser is not installed"'
    says "host: doctor about AppArmor" "run under the profile" 1 "$verdict"

    quietly 1 'mv /usr/sbin/apparmor_parser . && printf skein-default >/sys/kernel/security/apparmor/.remove'
    says "host: a container without apparmor_parser" unconfined 1 'skein run --rm busybox:1 cat /proc/self/attr/current'
    says "host: doctor without apparmor_parser" "apparmor_parser is not installed" 1 "$verdict"
    quietly 1 mv apparmor_parser /usr/sbin/
}

# A child process exceeds the memory limit.
host_oom() {
    local hog='tail /dev/zero; sleep 1'
    ends_by() {
        pod "$1" host1 "$hog" 'restartPolicy: Never' 'resources: {limits: {memory: 32Mi}}'
        says "host: $2" "$3" 1 "skein get pod $1 -o json | grep -om1 -E 'OOMKilled|Completed'"
        remove "$1"
    }
    ends_by together "a pod whose child runs out of memory" OOMKilled
    says "host: a Docker-style container whose child runs out of memory" survived 1 \
        "skein run --rm -m 32m busybox:1 sh -c '$hog; echo survived' 2>/dev/null"

    quietly 1 'echo SKEIN_FLAGS=--single-process-oom-kill >/etc/default/skein && systemctl restart skein'
    within 60 "the agent answers" on 1 'skein get nodes &>/dev/null'
    ends_by single "such a pod with --single-process-oom-kill" Completed
}

# VPN clients mount this hierarchy to route some programs around their tunnel.
host_v1_hierarchy() {
    quietly 1 'mkdir /sys/fs/cgroup/net_cls && mount -t cgroup -o net_cls net_cls /sys/fs/cgroup/net_cls && systemctl restart skein'
    within 60 "the agent answers" on 1 'skein get nodes &>/dev/null'

    quietly 1 'skein run -d --name frozen busybox:1 sleep 1000000 && skein pause frozen'
    expect "host: a paused container beside a v1 hierarchy" \
        "$(on 1 "grep frozen /sys/fs/cgroup/skein/limited/pod$(field frozen .metadata.uid)/*/cgroup.events")" "frozen 1"
    expect "host: the cgroup version in doctor" "$(on 1 "$DOCTOR" | grep cgroups | grep -o 'version [12]')" "version 2"
}
