#!/bin/bash
# The first process of the guest that run.sh boots. It starts on the machine's root file system, which is read-only. The kernel passes
# $exchange, a directory of the machine with the script `command`, and gets its `output` and its exit `status`.
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# Continues on a root whose changes go to the guest's own disk.
enter_writable_root() {
    local directory

    mount -t tmpfs tmpfs /run
    mkdir /run/{disk,machine,root}
    mount -t ext4 /dev/ubda /run/disk
    mkdir /run/disk/{upper,work}
    mount -t overlay -o lowerdir=/,upperdir=/run/disk/upper,workdir=/run/disk/work overlay /run/root

    # Containers keep their layers in these, which cannot be on an overlay.
    while read -r directory; do
        install -d -m 1777 "/run/disk/plain$directory"
        mkdir -p "/run/root$directory"
        mount --bind "/run/disk/plain$directory" "/run/root$directory"
    done <"${exchange:?}/plain-directories"

    # The option that would select a directory depends on the version of mount. Only this one stays reachable.
    mount -t hostfs hostfs /run/machine
    mount --bind "/run/machine$exchange" "/run/root$exchange"
    umount /run/machine

    mount -t proc proc /run/root/proc
    mount -t devtmpfs devtmpfs /run/root/dev

    cd /run/root
    pivot_root . mnt
    umount --lazy /mnt
    exec "$0" second-stage
}

# As systemd mounts them.
mount_kernel_file_systems() {
    mount -t sysfs sysfs /sys
    mount -t cgroup2 -o nsdelegate,memory_recursiveprot cgroup2 /sys/fs/cgroup
    mount -t tmpfs -o mode=755,nosuid,nodev tmpfs /run
    mkdir -p /dev/pts /dev/shm /run/lock
    mount -t devpts -o gid=5,mode=620 devpts /dev/pts
    mount -t tmpfs tmpfs /dev/shm
    mount --make-rshared /

    ln -s /proc/self/fd /dev/fd
    ln -s fd/0 /dev/stdin
    ln -s fd/1 /dev/stdout
    ln -s fd/2 /dev/stderr
}

[ "${1:-}" = second-stage ] || enter_writable_root

mount_kernel_file_systems
hostname guest
ip link set lo up
ulimit -Hn 524288

status=0
setsid --wait bash "$exchange/command" </dev/null >>"$exchange/output" 2>&1 || status=$?
echo $status >"$exchange/status"

sync "$exchange"/{output,status}
exec busybox poweroff -f -n
