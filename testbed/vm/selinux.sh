# The check of checks.sh on Debian 13 with SELinux enforcing and firewalld. Its disk is derived from that of `debian-13`.
# shellcheck shell=bash disable=SC2153,SC2154,SC2016

SELINUX_CACHE=$PWD/.cache/selinux
SELINUX_SYSTEM=$SELINUX_CACHE/vm/debian-13

# Runs inside the disk, with this machine's network.
install_selinux_packages() {
    export DEBIAN_FRONTEND=noninteractive
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d

    apt-get update -q
    apt-get install -qy --no-install-recommends selinux-policy-default policycoreutils firewalld conntrack
    apt-get clean
    # With package lists, apt would try to fetch what skein recommends, and the machines reach no mirror.
    rm /usr/sbin/policy-rc.d /var/lib/apt/lists/*_*

    # The base disk writes NetworkManager's connection from a shell, which gives it the wrong label.
    printf '[Service]\nExecStartPre=restorecon -R /run/NetworkManager\n' >/etc/systemd/system/NetworkManager.service.d/label.conf

    # Debian's policy drops firewalld's responses, both to root's firewall-cmd and to the check in its own unit.
    echo '(allow firewalld_t unconfined_t (dbus (send_msg)))' >/run/firewall-cmd.cil
    semodule --noreload --install /run/firewall-cmd.cil
    printf '[Service]\nExecStartPost=\nTimeoutStartSec=10min\n' | install -D -m 0644 /dev/stdin /etc/systemd/system/firewalld.service.d/start.conf

    systemctl enable firewalld
    sed -i 's/^SELINUX=.*/SELINUX=enforcing/' /etc/selinux/config
}

# Builds the disk, unless it is up to date. Its files are labeled here, because that is slow under emulation.
prepare_selinux() {
    local base=.cache/vm/debian-13
    local version

    testbed/vm/image.sh $base debian-13
    version=$(declare -f install_selinux_packages prepare_selinux | cat - $base/key.pub | sha256sum)
    if [ "$(cat "$SELINUX_CACHE/version" 2>/dev/null)" = "$version" ]; then
        return
    fi

    echo "vm: installing SELinux and firewalld; this takes minutes, once"
    rm -rf "$SELINUX_CACHE"/{version,vm}
    mkdir -p "$SELINUX_SYSTEM"
    cp -p --sparse=always $base/{disk,kernel,initrd,key,key.pub,version} "$SELINUX_SYSTEM"
    echo security=selinux >"$SELINUX_SYSTEM/parameters"

    export -f install_selinux_packages
    with_disk "$SELINUX_SYSTEM/disk" '
        export PATH=/usr/sbin:/usr/bin
        mount -t proc proc "$root/proc"
        mount --bind /dev "$root/dev"
        mount -t tmpfs tmpfs "$root/run"
        install -D -m 0644 /etc/resolv.conf "$root/run/systemd/resolve/stub-resolv.conf"
        chroot "$root" bash -euo pipefail -c install_selinux_packages

        # This mount also shows the directories that the others cover.
        mount --bind "$root" "$root/mnt"
        chroot "$root" setfiles -F -m -r /mnt /etc/selinux/default/contexts/files/file_contexts /mnt
        rm -f "$root/.autorelabel"
    ' >"$work/selinux.log" 2>&1 || { tail -n 20 "$work/selinux.log"; return 1; }
    echo "$version" >"$SELINUX_CACHE/version"
}

# Installs skein, and opens the firewall with doctor's own command.
install_behind_firewalld() {
    local command

    install_with_mirror "$1" target/dist/skein_*.deb
    says "selinux: the system of host$1" "Enforcing running" "$1" 'echo $(getenforce) $(firewall-cmd --state)'
    command=$(on "$1" "$DOCTOR" | grep -o 'firewall-cmd --permanent --zone.*')
    quietly "$1" "set -e; $command"
}

# expect_pod_traffic WHEN: a pod on host2 reaches all three pods of the example by the Service's name.
expect_pod_traffic() {
    says "selinux: pods that respond $1" 3 2 \
        'skein exec client -- sh -c "for _ in \$(busybox seq 20); do busybox wget -qO- http://hello || break; done" | sort -u | wc -l'
}

tracked_vxlan_flows() { count_lines 'dport=4789 ' on 2 'conntrack -L 2>/dev/null'; }

expect_dns_without_checksum() {
    # Socket option 11 is SO_NO_CHECK. The response's eighth byte is its number of answers.
    on 2 'cat >query.py' <<'PYTHON'
import socket
client = socket.socket(type=socket.SOCK_DGRAM)
client.setsockopt(socket.SOL_SOCKET, 11, 1)
client.settimeout(5)
client.sendto(b"\0\1\1\0\0\1\0\0\0\0\0\0\5hello\7default\3svc\7cluster\5local\0\0\1\0\1", ("10.43.0.10", 53))
print(client.recv(512)[7])
PYTHON
    says "selinux: answers to a DNS query without a checksum" 1 2 "nsenter -n -t $(process 2 client) python3 query.py"
}

expect_local_policy() {
    on 1 skein apply -f - >/dev/null <<<'{apiVersion: v1, kind: Service, metadata: {name: client},
        spec: {type: NodePort, externalTrafficPolicy: Local, selector: {app: client}, ports: [{port: 80, nodePort: 30080}]}}'
    quietly 1 skein label pod client app=client

    says "selinux: a Local NodePort, from a node without an endpoint" here 1 "curl -sm 3 $(address 1):30080"
    expect "selinux: nodes that serve it to other machines" "$(for n in 1 2; do if answers "$n"; then echo "host$n"; fi; done)" host2
}

# host2 replaces firewalld by a saved ruleset, which accepts VXLAN only in the state `new`.
expect_saved_rules_to_load() {
    quietly 2 'set -e
        systemctl disable --now firewalld
        nft "table inet host { chain input { type filter hook input priority 0; udp dport 4789 ct state new accept; udp dport 4789 drop; }; }"
        nft list ruleset | cat >/etc/nftables.conf
        systemctl enable nftables
        sync'
    expect "selinux: notes about the saved table" "$(count_lines "has a copy of skein's table" on 2 "$DOCTOR")" 1

    pull_the_plug 2
    power_on 2
    says "selinux: the saved rules after a boot" "Enforcing active host" 2 \
        'echo $(getenforce) $(systemctl is-active nftables) $(nft list tables | grep -ow host)'
    expect_pod_traffic "after a boot with the saved rules"
}

# host2 does not vote, so the quorum holds. A new kernel is the only sign that it needs a reboot.
expect_reboot_for_a_new_kernel() {
    local before after
    before=$(on 2 cat /proc/sys/kernel/random/boot_id)

    on 2 'touch /boot/vmlinuz-new && sync'
    within 30 "the reboot starts" quietly 1 skein node reboot --all --if-required --detach
    quietly 1 skein node reboot --wait
    expect "selinux: the reboot" "$(tail -1 "$work/said")" "Done: 1 rebooted, 1 skipped."

    after=$(on 2 cat /proc/sys/kernel/random/boot_id)
    [ "$after" != "$before" ] || fail "selinux: host2 has not rebooted"
    says "selinux: nodes that need no reboot afterwards" 2 1 'skein node reboot --all --if-required --dry-run 2>&1 | grep Skipping | grep -o "host[12]" | wc -l'
}

check_selinux() {
    local join n

    testbed down >/dev/null
    prepare_selinux
    machine_count=2 machine_cache=$SELINUX_CACHE forget_all debian-13
    serve_outside
    push_busybox amd64
    power_on_all
    in_parallel install_behind_firewalld 1 2

    join=$(on 1 skein init | grep -o 'skein join .*')
    quietly 2 "$join"
    readme_example
    expect "selinux: the README's example" "$(grep -o 'hello from hello' "$work/said")" "hello from hello"
    expect "selinux: faults" "$(faults 1)" ""
    expect "selinux: notes about unconfined containers" "$(count_lines 'containers are unconfined' on 1 "$DOCTOR")" 2

    IMAGE=$BASE pod client host2 'exec httpd -f -p 80 -h /www'
    started client
    expect "selinux: a container's domain" "$(on 2 "ps -o label= -p $(process 2 client)")" \
        "$(on 2 'ps -o label= -p "$(systemctl show -P MainPID skein)"')"

    quietly 2 'firewall-cmd --reload && conntrack -F'
    expect_pod_traffic "after a reload of firewalld"
    expect "selinux: tracked VXLAN flows behind firewalld" "$(tracked_vxlan_flows)" 0

    expect_dns_without_checksum
    expect_local_policy
    expect_saved_rules_to_load
    expect_reboot_for_a_new_kernel
}
