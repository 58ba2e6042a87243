#!/usr/bin/env bash
# Runs the Vagrantfile as the manual describes it, and cuts one machine's power. Needs root, and `make box` before it.
#
# Vagrant and libvirt are installed in a Debian root of their own. They run in namespaces without a route out or /dev/kvm, so
# this machine gets no daemon, bridge or rule, and everything ends with the script.
set -euo pipefail
cd "$(dirname "$0")/../.."

SUITE=bookworm
PACKAGES=(vagrant vagrant-libvirt libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils dnsmasq-base iptables iproute2 openssh-client)
# The checks wait this long for each state.
TIMEOUT_SECONDS=$((300 * ${SKEIN_TEST_SLOWDOWN:-1}))

fail() {
    echo "vagrant: $*" >&2
    exit 1
}

isolated() { setpriv --pdeathsig KILL unshare --mount --pid --ipc --uts --fork --kill-child "$@"; }

# install_root DIRECTORY: needs this machine's network.
install_root() {
    local root=$1/root
    [ ! -e "$1/installed" ] || return 0

    echo "vagrant: installing Vagrant and libvirt into $root; this takes minutes, once"
    rm -rf "$root"
    isolated debootstrap --variant=minbase $SUITE "$root" >"$1/log" || fail "debootstrap has failed: see $1/log"

    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
    isolated --root "$root" --mount-proc env DEBIAN_FRONTEND=noninteractive \
        apt-get install -qy --no-install-recommends "${PACKAGES[@]}" >>"$1/log" 2>&1 || fail "apt has failed: see $1/log"

    rm -f "$root"/var/cache/apt/archives/*.deb
    touch "$1/installed"
}

# enter_root LOWER WORK: runs the checks in a copy of the root, which has the files that the Vagrantfile reads.
enter_root() {
    local root=$2/root
    mkdir "$root" "$2/upper" "$2/overlay"
    mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/overlay" "$root"

    mount -t proc proc "$root/proc"
    mount -t sysfs sysfs "$root/sys"
    mount -t tmpfs tmpfs "$root/run"
    mount -t devpts devpts -o newinstance,ptmxmode=0666 "$root/dev/pts"
    mkdir -p "$root/dev/net" "$root/skein"
    mknod -m 0666 "$root/dev/net/tun" c 10 200

    cp --parents --sparse=always Vagrantfile scripts/install.sh testbed/vm/vagrant.sh target/dist/skein_*.deb .cache/vm/{skein.box,key} "$root/skein"
    exec env -i HOME=/skein PATH=/usr/sbin:/usr/bin LANG=C.UTF-8 "SKEIN_TEST_SLOWDOWN=${SKEIN_TEST_SLOWDOWN:-1}" \
        chroot "$root" /skein/testbed/vm/vagrant.sh --checks
}

# eventually WHAT COMMAND...
eventually() {
    local deadline=$((SECONDS + TIMEOUT_SECONDS))

    until "${@:2}" >/tmp/output 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out: $1"$'\n'"$(</tmp/output)"
        sleep 1
    done
    echo "ok   $1"
}

start_libvirt() {
    ip link set lo up
    printf '%s\n' 'security_driver = "none"' 'cgroup_controllers = []' 'namespaces = []' 'remember_owner = 0' >>/etc/libvirt/qemu.conf

    virtlogd --daemon
    libvirtd --daemon
    eventually "libvirt responds" virsh --connect qemu:///system version
}

# on MACHINE LINE: runs a command line as root.
on() { ssh -F /tmp/ssh-config "$1" "$2"; }

has_three_voters() { [ "$(on skein1 'skein node ls' | grep alive | grep -cE 'voter|leader')" = 3 ]; }
is_dead() { on skein1 'skein node ls' | grep "^$1 " | grep -qw dead; }
has_cluster_address() { on skein1 'skein get nodes -o wide' | grep "^skein$1 " | grep -qF "192.168.56.1$1"; }

start_machines() {
    vagrant up --no-tty "$@"
    vagrant ssh-config >/tmp/ssh-config
}

run_checks() {
    local join number
    export VAGRANT_CHECKPOINT_DISABLE=1
    start_libvirt
    start_machines

    join=$(vagrant ssh skein1 --no-tty --command 'sudo skein init' | grep -o 'skein join .*')
    for number in 2 3; do on "skein$number" "$join"; done

    eventually "all three machines vote" has_three_voters
    for number in 1 2 3; do eventually "skein$number uses the private network" has_cluster_address "$number"; done
    eventually "doctor finds no fault" on skein1 'skein doctor'

    vagrant halt --force skein2
    eventually "a machine without power is dead" is_dead skein2
    eventually "the others accept a write" on skein3 'skein create configmap meanwhile --dry-run=client -o yaml | skein apply -f -'

    start_machines skein2
    eventually "it returns" has_three_voters
    eventually "it has the write" on skein2 'skein get configmap meanwhile'

    vagrant destroy --force
}

case ${1:-} in
    --enter) enter_root "$2" "$3" ;;
    --checks) run_checks ;;
    '')
        [ "$EUID" = 0 ] || fail "needs root"
        [ -f .cache/vm/skein.box ] || fail "there is no box: run 'make box'"

        . scripts/cache.sh
        directory=$(cached vagrant $SUITE "${PACKAGES[@]}")
        install_root "$directory"

        work=$(mktemp -d /var/tmp/skein-vagrant.XXXXXX)
        trap 'rm -rf "$work"' EXIT
        trap 'exit 130' INT TERM
        isolated --net testbed/vm/vagrant.sh --enter "$directory/root" "$work"
        ;;
    *) fail "usage: testbed/vm/vagrant.sh" ;;
esac
