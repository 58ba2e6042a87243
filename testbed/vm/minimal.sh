# The minimal systems of image.sh, which sources this file: Debian's kernel, cgroup v2 and sshd, without systemd and udev.
# Those two and Debian's initrd take most of the time that an emulated machine needs to boot.
# shellcheck shell=bash

# BusyBox is the init, and runit restarts the agent.
# shellcheck disable=SC2034
MINIMAL_PACKAGES=busybox-static,runit,kmod,procps,iproute2,nftables,openssh-server,curl,ca-certificates,libseccomp2,zstd,initramfs-tools
# For replicated volumes. losetup is in the package mount.
MINIMAL_PACKAGES+=,drbd-utils,e2fsprogs,mount

# install_minimal_init ROOT
install_minimal_init() {
    local root=$1

    ln -sf /bin/busybox "$root/sbin/init"
    ln -sf /bin/busybox "$root/sbin/poweroff"
    cat >"$root/etc/inittab" <<'INITTAB'
::sysinit:/etc/boot
::respawn:/usr/sbin/sshd -D -e -o UsePAM=no
::respawn:/usr/bin/runsv /etc/sv/skein
::shutdown:/usr/bin/sv -w 60 force-stop /etc/sv/skein
::shutdown:/bin/busybox umount -a -r
INITTAB

    install -m 0755 /dev/stdin "$root/etc/boot" <<'BOOT'
#!/bin/busybox sh
mount -t sysfs sysfs /sys
mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /dev/pts /dev/shm /run/lock /run/sshd
mount -t devpts -o gid=5,mode=620 devpts /dev/pts
mount -t tmpfs tmpfs /dev/shm
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin
ln -s fd/1 /dev/stdout
ln -s fd/2 /dev/stderr

# As under systemd. Mount propagation between the node and its pods needs it.
mount --make-rshared /

# The kernel passes its parameter ip=ADDRESS::GATEWAY:NETMASK:HOSTNAME:INTERFACE:... on as a variable.
IFS=: read -r address _ gateway netmask name interface _ <<PARAMETER
$ip
PARAMETER
hostname "$name"
ip link set lo up
ip address add "$address/$netmask" dev "$interface"
ip link set "$interface" up
ip route add default via "$gateway"

if [ ! -s /etc/machine-id ]; then
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
fi
BOOT

    # The testbed adds the script `run` and removes `down` when it installs skein. The supervisor's state is kept off
    # the disk, which may be full.
    mkdir -p "$root/etc/sv/skein"
    touch "$root/etc/sv/skein/down"
    ln -s /run/skein.supervise "$root/etc/sv/skein/supervise"
}

# unpack_unstable_kernel ROOT SCRATCH: replaces only the kernel, because debootstrap often cannot install all of unstable.
unpack_unstable_kernel() {
    local root=$1
    local scratch=$2
    local mirror packages package version
    local options=(-qq -o "Dir::State=$scratch" -o "Dir::State::status=/dev/null" -o "Dir::Cache=$scratch" -o APT::Sandbox::User=root
        -o "Dir::Etc::SourceList=$scratch/sources.list" -o Dir::Etc::SourceParts=- -o APT::Architectures=amd64 -o Acquire::Languages=none)

    command -v apt-get >/dev/null || { echo "vm: the system minimal-unstable needs apt-get: use minimal-13" >&2; return 1; }

    mkdir -p "$scratch/lists/partial"
    read -r _ mirror _ <"$root/etc/apt/sources.list"
    echo "deb [signed-by=$root/usr/share/keyrings/debian-archive-keyring.gpg] $mirror sid main" >"$scratch/sources.list"
    apt-get "${options[@]}" update

    mapfile -t packages < <(apt-cache "${options[@]}" depends --recurse --important linux-image-cloud-amd64 | grep '^linux-.*-cloud-amd64$')
    (cd "$scratch" && apt-get "${options[@]}" download "${packages[@]}")
    for package in "$scratch"/*.deb; do
        dpkg-deb --extract "$package" "$scratch/files"
    done

    version=$(ls "$scratch/files/usr/lib/modules")
    rm -r "$root"/usr/lib/modules/* "$root"/boot/vmlinuz-*
    cp "$(find "$scratch/files" -type f -name 'vmlinuz*' -print -quit)" "$root/boot/vmlinuz-$version"
    mv "$scratch/files/usr/lib/modules/$version" "$root/usr/lib/modules/"
    chroot "$root" depmod "$version"
}

# write_minimal_initrd ROOT SCRATCH: prints an archive that loads the virtio drivers and mounts the disk.
write_minimal_initrd() {
    local root=$1
    local tree=$2
    local version command module
    local position=10

    mkdir -p "$tree"/{bin,dev,disk,modules}
    cp "$root/bin/busybox" "$tree/bin/"
    # The testbed boots this program to find out whether KVM works.
    ln -s busybox "$tree/bin/true"

    # Numbered in the order in which they must be loaded. In older kernels, ext4 needs crc32c without declaring it as a dependency.
    version=$(ls "$root/lib/modules")
    while read -r command module _; do
        [ "$command" = insmod ] || continue
        case $module in
            *.xz) "$tree/bin/busybox" xzcat "$root$module" ;;
            *) cat "$root$module" ;;
        esac >"$tree/modules/$position.ko"
        position=$((position + 1))
    done < <(
        chroot "$root" modprobe --quiet --set-version "$version" --show-depends --all virtio_pci virtio_blk virtio_net crc32c_generic ext4 |
            awk '!seen[$0]++'
    )

    install -m 0755 /dev/stdin "$tree/init" <<'INIT'
#!/bin/busybox sh
set -e
busybox mount -t devtmpfs devtmpfs /dev
for module in /modules/*.ko; do
    busybox insmod "$module"
done
busybox mount -t ext4 /dev/vda1 /disk
busybox mount -t proc proc /disk/proc
busybox mount --move /dev /disk/dev
exec busybox switch_root /disk /sbin/init
INIT

    (cd "$tree" && find . | ./bin/busybox cpio -o -H newc)
}
