#!/usr/bin/env bash
# Makes .cache/vm/skein.box, for Vagrant with libvirt, of the disk of image.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."
testbed/vm/image.sh
cd .cache/vm
if [ ! skein.box -nt disk ]; then
    trap 'rm -f box.img metadata.json box.new' EXIT
    qemu-img convert -f raw -O qcow2 disk box.img
    echo '{"provider": "libvirt", "format": "qcow2", "virtual_size": 9}' >metadata.json
    tar -cf box.new metadata.json box.img
    mv box.new skein.box
fi
# Vagrant refuses a key that belongs to another user than the one who runs it.
if [ -n "${SUDO_UID:-}" ]; then chown "$SUDO_UID:${SUDO_GID:-}" . key key.pub skein.box; fi
echo "box: .cache/vm/skein.box; next: vagrant up"
