# A machine like a user's, for the checks of checks.sh that need one: Debian 13 with systemd, cgroup v2, AppArmor, sudo
# and Docker, set up by scripts/setup.sh. It has a copy of the checkout, at the same path, but no compiler and no network.
# shellcheck shell=bash disable=SC2154,SC2016

WORKSTATION_USER=user
WORKSTATION_CACHE=$PWD/.cache/workstation
WORKSTATION_SYSTEM=$WORKSTATION_CACHE/vm/debian-13
# The disk with the packages, in the user's cache directory. Each run changes a copy of it.
WORKSTATION_PREPARED=$PWD/.cache/workstation-disk/prepared

# The checkout may belong to the user who called sudo.
tracked_files() { git -c safe.directory="$PWD" ls-files "$@"; }

# with_disk DISK SCRIPT: runs a script in the checkout while the disk is mounted at $root. The mount and all processes
# end with it.
with_disk() {
    mkdir -p "$work/root"
    root=$work/root unshare --mount --pid --fork --kill-child \
        bash -euo pipefail -c 'mount -o loop,offset=1M "$0" "$root"; eval "$1"' "$1" "$2"
}

# copy_to_disk DISK: copies the files that are listed on standard input to the same place in the disk's checkout.
copy_to_disk() {
    with_disk "$1" 'mkdir -p "$root$PWD"; tar -c --files-from - | tar -x -C "$root$PWD"'
}

# Runs inside the disk, with this machine's network.
install_workstation_packages() {
    export DEBIAN_FRONTEND=noninteractive
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d

    # Docker comes first, so that the set-up has to leave it in place.
    apt-get update -q
    apt-get install -qy --no-install-recommends docker.io docker-cli make
    systemctl disable docker.service docker.socket containerd.service
    "$1/scripts/setup.sh" --no-build demo test
    dpkg-query --show --showformat '${db:Status-Status}\n' docker.io | grep -qx installed

    useradd --create-home --shell /bin/bash "$2"
    echo "$2 ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/workstation
    apt-get clean
    rm -r /usr/sbin/policy-rc.d "$1"
}

# Builds the disk with the packages, unless it is up to date.
prepare_workstation() {
    local base=.cache/vm/debian-13
    local disk=$WORKSTATION_PREPARED
    local version

    testbed/vm/image.sh $base debian-13
    mkdir -p "$WORKSTATION_SYSTEM" "${disk%/*}"
    cp -p $base/{kernel,initrd,key,key.pub,version} "$WORKSTATION_SYSTEM"

    version=$(tracked_files 'scripts/setup*' | xargs cat $base/key.pub "${BASH_SOURCE[0]}" | sha256sum)
    if [ "$(cat "$disk.version" 2>/dev/null)" = "$version" ]; then
        return
    fi

    echo "vm: installing the workstation's packages; this takes minutes, once"
    rm -f "$disk.version"
    cp --sparse=always $base/disk "$disk"
    tracked_files | copy_to_disk "$disk"

    export -f install_workstation_packages
    kubectl=$(command -v kubectl) user=$WORKSTATION_USER with_disk "$disk" '
        install "$kubectl" "$root/usr/local/bin/kubectl"
        mount -t proc proc "$root/proc"
        mount --rbind /dev "$root/dev"
        mount -t tmpfs tmpfs "$root/run"
        install -D -m 0644 /etc/resolv.conf "$root/run/systemd/resolve/stub-resolv.conf"
        chroot "$root" env -u SUDO_USER -u SUDO_UID HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin \
            bash -euo pipefail -c "install_workstation_packages \"\$@\"" install "$PWD" "$user"
    ' >"$work/workstation.log" 2>&1 || { tail -n 20 "$work/workstation.log"; return 1; }
    echo "$version" >"$disk.version"
}

# workstation [FILE…]: replaces all machines by one workstation, host1, and powers it on. It gets these files of the
# checkout besides the tracked ones, and the packaged binaries in target/debug, where tests look for them.
workstation() {
    local disk=$WORKSTATION_SYSTEM/disk

    testbed down >/dev/null
    prepare_workstation
    cp --sparse=always "$WORKSTATION_PREPARED" "$disk"
    { tracked_files; printf '%s\n' "$@"; } | grep . | copy_to_disk "$disk"
    user=$WORKSTATION_USER with_disk "$disk" '
        binaries=$root$PWD/target/debug
        mkdir -p "$binaries" "$root$PWD/target/tmp"
        tar -xzf target/dist/skein_*.tar.gz -C "$binaries" --strip-components=1 --wildcards "*/skein" "*/skein-testbed"
        mv "$binaries/skein-testbed" "$binaries/testbed"
        chroot "$root" chown -R "$user:" "$PWD"
        # The checkout may be in a private directory, such as that of root.
        directory=$PWD
        while directory=${directory%/*} && [ -n "$directory" ]; do chmod a+x "$root$directory"; done
    '

    machine_cache=$WORKSTATION_CACHE testbed up --driver qemu --bare --nodes 1 --system debian-13 --memory 4096 >/dev/null
    power_on 1
}
