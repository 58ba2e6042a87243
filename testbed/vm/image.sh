#!/usr/bin/env bash
# Builds the disk that `testbed --driver qemu` and Vagrant boot from: Debian without skein. Its kernel, initrd and root's ssh key
# are written beside it. The disk is rebuilt when this script changes.
#
#   image.sh [DIRECTORY [SYSTEM]]     default: the checkout's .cache/vm, and debian-12; also debian-13, debian-12-arm64, minimal,
#                                     minimal-13 and minimal-unstable
#
# The testbed binary embeds this script and minimal.sh, so they must not read other files of the checkout.
set -euo pipefail
cache=$(realpath -m "${1:-$(dirname "$0")/../../.cache/vm}")
version=$(sha256sum <"$0")
packages=systemd,systemd-sysv,dbus,udev,procps,iproute2,nftables,openssh-server,sudo,curl,ca-certificates,zstd,initramfs-tools
case ${2:-debian-12} in
    debian-12) suite=bookworm arch=amd64 packages+=,grub-pc-bin,nfs-kernel-server,tcpdump,drbd-utils,e2fsprogs,mount ;;
    # With AppArmor and the NSS modules of a desktop installation. tcpdump brings an AppArmor profile.
    debian-13) suite=trixie arch=amd64 packages+=,network-manager,libpam-systemd,systemd-resolved,libnss-resolve,libnss-myhostname,apparmor,tcpdump,drbd-utils,e2fsprogs,mount ;;
    debian-12-arm64) suite=bookworm arch=arm64 ;;
    minimal) suite=bookworm arch=amd64 ;;
    minimal-13 | minimal-unstable) suite=trixie arch=amd64 ;;
    *) echo "vm: unknown system '$2'" >&2; exit 2 ;;
esac
if [[ ${2:-} = minimal* ]]; then
    . "$(dirname "$0")/minimal.sh"
    packages=$MINIMAL_PACKAGES
    version+=$(sha256sum <"$(dirname "$0")/minimal.sh")
fi
mkdir -p "$cache"
cd "$cache"
exec 9>lock
flock 9
if [ -f disk ] && [ "$(cat version 2>/dev/null)" = "$version" ]; then exit 0; fi
for tool in debootstrap sfdisk mkfs.ext4 ssh-keygen; do
    command -v $tool >/dev/null || { echo "vm: $tool is missing: apt install debootstrap fdisk e2fsprogs openssh-client" >&2; exit 1; }
done
[ "$(id -u)" = 0 ] || { echo "vm: making the machines' disk needs root" >&2; exit 1; }
work=$(mktemp -d /var/tmp/skein-disk.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root

# Runs a command in the new system. Another architecture's emulator is registered in a user namespace, not on this machine.
# shellcheck disable=SC2016
inside() {
    if chroot "$root" true 2>/dev/null; then unshare --mount chroot "$root" "$@"; return; fi
    local child rule=/usr/lib/binfmt.d/qemu-aarch64.conf
    [ -f $rule ] || { echo "vm: the arm64 disk needs an emulator: apt install qemu-user-static" >&2; return 1; }
    mkfifo "$work/unshared" "$work/mapped"
    local register='mount -t binfmt_misc none /proc/sys/fs/binfmt_misc && cat "$0" >/proc/sys/fs/binfmt_misc/register &&
        container=lxc exec chroot "$@"; echo "vm: this needs Linux 6.7, or: systemctl restart systemd-binfmt" >&2; exit 1'
    unshare --user --mount --pid --fork --kill-child sh -c 'echo >"$0/unshared"; cat "$0/mapped"; exec "$@"' "$work" \
        sh -c "$register" $rule "$root" "$@" &
    child=$!
    cat "$work/unshared"
    echo '0 0 65536' | tee /proc/$child/uid_map >/proc/$child/gid_map
    echo >"$work/mapped"
    wait $child
}

echo "vm: building the disk of the system ${2:-debian-12}; this takes minutes, once"
{
    unshare --mount debootstrap --foreign --arch=$arch --variant=minbase --include="$packages,linux-image-cloud-$arch" $suite "$root" &&
        inside /debootstrap/debootstrap --second-stage
} >"$work/log" || { tail "$work/log" "$root/debootstrap/debootstrap.log"; exit 1; }
if [ "${2:-}" = minimal-unstable ]; then unpack_unstable_kernel "$root" "$work/kernel"; fi
rm -f ./key "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/*_*
ssh-keygen -q -t ed25519 -N '' -f ./key
install -D -m 0600 ./key.pub "$root/root/.ssh/authorized_keys"
echo 'LABEL=root / ext4 defaults 0 1' >"$root/etc/fstab"
# Machines are told apart by what QEMU gives them: equal machine ids would give equal hardware addresses to their overlays.
: >"$root/etc/machine-id"
rm -f "$root/var/lib/dbus/machine-id" "$root/etc/hostname"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
mkdir -p "$root/var/log/journal"
cp "$root"/boot/vmlinuz-* ./kernel
cp "$root"/boot/initrd.img-* ./initrd
if [[ ${2:-} = minimal* ]]; then
    install_minimal_init "$root"
    write_minimal_initrd "$root" "$work/initrd" >./initrd
elif [ $suite = trixie ]; then
    # Turns the testbed's address on the kernel command line into a connection, with the search domain of a home network.
    # NetworkManager would not manage an interface that the initrd has configured.
    install -D -m 0644 /dev/stdin "$root/etc/systemd/system/NetworkManager.service.d/address.conf" <<'UNIT'
[Service]
ExecStartPre=sh -c 'file=/run/NetworkManager/system-connections/eth0.nmconnection; [ ! -e $$file ] || exit 0; ip address flush eth0; ip link set eth0 down; \
    /usr/libexec/nm-initrd-generator -- $$(cat /proc/cmdline) && sed -i "/^.ipv4.$$/a dns-search=lan;" $$file'
UNIT
    ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
    systemctl --root="$root" --quiet enable NetworkManager systemd-resolved
    systemctl --root="$root" --quiet mask systemd-networkd systemd-network-generator
else
    # For Vagrant's management network. The testbed passes a static address on the kernel command line, which takes precedence.
    printf '[Match]\nName=eth0\n[Network]\nDHCP=ipv4\n' >"$root/etc/systemd/network/vagrant.network"
    echo 'nameserver 192.168.121.1' >"$root/etc/resolv.conf"
    systemctl --root="$root" --quiet enable systemd-networkd
fi
# Nothing of NFS runs or listens until a check starts it.
[[ $packages != *nfs* ]] || systemctl --root="$root" --quiet disable nfs-server nfs-blkmap nfs-client.target rpcbind rpcbind.socket
# The agent configures DRBD itself. The system `minimal` runs no packaged services.
[[ $packages != *systemd*drbd* ]] || systemctl --root="$root" --quiet mask drbd.service

# A box boots by itself. GRUB's two stages are put before the partition as they are: grub-install would want a loop device.
if [[ $packages = *grub* ]]; then
    mkdir -p "$root/boot/grub"
    printf 'linux /vmlinuz root=LABEL=root rw console=ttyS0 net.ifnames=0\ninitrd /initrd.img\nboot\n' >"$root/boot/grub/grub.cfg"
    chroot "$root" grub-mkimage -o /boot/grub/core.img -O i386-pc -p '(hd0,msdos1)/boot/grub' biosdisk part_msdos ext2 normal linux
    cat "$root/usr/lib/grub/i386-pc/boot.img" "$root/boot/grub/core.img" >"$work/disk"
fi
truncate -s 8193M "$work/disk"
printf 'label: dos\n2048,,L,*\n' | sfdisk --quiet --wipe never --no-tell-kernel "$work/disk"
mkfs.ext4 -q -F -L root -E offset=1048576 -d "$root" "$work/disk" 8G
mv "$work/disk" ./disk
echo "$version" >version
