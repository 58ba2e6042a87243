# Real machines for checks.sh, which reads this file: Debian with systemd and cgroup v2, emulated by QEMU, on a switch in a
# network namespace of its own. Wants $cache (what image.sh has made) and $work (what is removed after one).
# shellcheck shell=bash disable=SC2154

net=skein-vm-$$
address() { echo "192.0.2.1$1"; }

switch_on() {
    ip netns add "$net"
    ip -n "$net" link set lo up
    ip -n "$net" link add switch type bridge
    ip -n "$net" addr add 192.0.2.1/24 dev switch
    ip -n "$net" link set switch up
}

pid() { cat "$work/$1.pid" 2>/dev/null; }
is_on() { [ -n "$(pid "$1")" ] && kill -0 "$(pid "$1")" 2>/dev/null; }

# A command on a machine, as root.
on() {
    local n=$1; shift
    ip netns exec "$net" ssh -q -i "$cache/key" -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=10 "root@$(address "$n")" "$@"
}
# A file to a machine.
give() { on "$1" "cat >$(basename "$2")" <"$2"; }

# Returns when the machine answers. What it had on its disk is still there.
power_on() {
    if is_on "$1"; then return 0; fi
    local n=$1
    [ -f "$work/$n.disk" ] || qemu-img create -q -f qcow2 -b "$cache/disk" -F raw "$work/$n.disk"
    if ! ip -n "$net" link show "tap$n" >/dev/null 2>&1; then
        ip -n "$net" tuntap add "tap$n" mode tap
        ip -n "$net" link set "tap$n" master switch up
    fi
    ip netns exec "$net" qemu-system-x86_64 -accel tcg,thread=multi,tb-size=64 -cpu max -m 1024 -nodefaults -display none -daemonize \
        -pidfile "$work/$n.pid" -serial "file:$work/$n.console" -drive "file=$work/$n.disk,if=virtio" -device virtio-rng-pci \
        -netdev "tap,id=net,ifname=tap$n,script=no,downscript=no" -device "virtio-net-pci,netdev=net,mac=52:54:00:00:02:1$n" \
        -kernel "$cache/kernel" -initrd "$cache/initrd" -append "root=LABEL=root rw console=ttyS0 systemd.hostname=vm$n"
    within 300 "vm$n boots" on "$n" true 2>/dev/null
}

pull_the_plug() {
    if is_on "$1"; then kill -KILL "$(pid "$1")"; fi
    within 10 "vm$1 is off" eval "! is_on $1"
    rm -f "$work/$1.pid"
}

switch_off() {
    local n
    for n in 1 2 3; do pull_the_plug "$n"; done
    ip netns del "$net" 2>/dev/null || true
}

# Tries until it succeeds, for so many seconds.
within() {
    local end=$((SECONDS + $1 * ${PATIENCE:-1})) what=$2; shift 2
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "     not in time: $what" >&2; return 1; }
        sleep 0.3
    done
}
