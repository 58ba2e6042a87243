#!/usr/bin/env bash
# Makes .cache/vm/disk, with which the machines of `make vm` and of Vagrant begin: Debian without skein. Made again when this file
# has changed. Beside it lie its kernel, its initrd and root's ssh key.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=.cache/vm
if [ $cache/disk -nt testbed/vm/image.sh ]; then exit 0; fi
[ "$(id -u)" = 0 ] || { echo "vm: making the machines' disk needs root" >&2; exit 1; }
work=$(mktemp -d /var/tmp/skein-disk.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p $cache

echo "vm: making the machines' disk, this takes minutes"
packages=systemd,systemd-sysv,dbus,udev,procps,iproute2,nftables,openssh-server,sudo,curl,ca-certificates
# shellcheck disable=SC1091
unshare --mount debootstrap --variant=minbase --include=$packages,zstd,initramfs-tools,linux-image-cloud-amd64,grub-pc-bin \
    "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$root" >"$work/log" || { tail "$work/log"; exit 1; }
rm -f $cache/key "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/*_*
ssh-keygen -q -t ed25519 -N '' -f $cache/key
install -D -m 0600 $cache/key.pub "$root/root/.ssh/authorized_keys"
echo 'LABEL=root / ext4 defaults 0 1' >"$root/etc/fstab"
# Machines are told apart by what QEMU gives them: equal machine ids would give equal hardware addresses to their overlays.
: >"$root/etc/machine-id"
rm -f "$root/var/lib/dbus/machine-id" "$root/etc/hostname"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
for n in 1 2 3; do
    printf '[Match]\nMACAddress=52:54:00:00:02:1%s\n[Network]\nAddress=192.0.2.1%s/24\n' $n $n >"$root/etc/systemd/network/$n.network"
done
# Any other is Vagrant's, in the network by which vagrant-libvirt manages machines.
printf '[Match]\nName=eth0\n[Network]\nDHCP=ipv4\n' >"$root/etc/systemd/network/vagrant.network"
echo 'nameserver 192.168.121.1' >"$root/etc/resolv.conf"
mkdir -p "$root/var/log/journal" "$root/boot/grub"
systemctl --root="$root" --quiet enable systemd-networkd
cp "$root"/boot/vmlinuz-* $cache/kernel
cp "$root"/boot/initrd.img-* $cache/initrd

# A box boots by itself. GRUB's two stages are put before the partition as they are: grub-install would want a loop device.
printf 'linux /vmlinuz root=LABEL=root rw console=ttyS0 net.ifnames=0\ninitrd /initrd.img\nboot\n' >"$root/boot/grub/grub.cfg"
chroot "$root" grub-mkimage -o /boot/grub/core.img -O i386-pc -p '(hd0,msdos1)/boot/grub' biosdisk part_msdos ext2 normal linux
cat "$root/usr/lib/grub/i386-pc/boot.img" "$root/boot/grub/core.img" >"$work/disk"
truncate -s 8193M "$work/disk"
printf 'label: dos\n2048,,L,*\n' | sfdisk --quiet --wipe never --no-tell-kernel "$work/disk"
mkfs.ext4 -q -F -L root -E offset=1048576 -d "$root" "$work/disk" 8G
mv "$work/disk" $cache/disk
