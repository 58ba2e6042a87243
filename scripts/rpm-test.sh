#!/usr/bin/env bash
# Installs, upgrades and removes the .rpm of `make package`: scripts/rpm-test.sh [DIRECTORY]
#
# It needs root. Each test has a root directory with BusyBox and a stand-in for systemctl, and rpm runs in namespaces of its own.
set -euo pipefail
dist=$(realpath -m "${1:-$(dirname "$0")/../target/dist}")
cd "$(dirname "$0")/.."
checkout=$PWD
. scripts/setup/common.sh
. scripts/testing.sh

package=$(compgen -G "$dist/skein_*.rpm") || abort "$dist has no .rpm: run 'make package'"
busybox=$(static_busybox) || abort "there is no static BusyBox: run 'scripts/setup.sh demo'"
is_root || abort "run this as root"

ENABLED=root/etc/systemd/system/multi-user.target.wants/skein.service

isolated() { unshare --mount --net --pid --ipc --uts --fork "$@"; }
run_rpm() { isolated rpm --root "$PWD/root" --dbpath /var/lib/rpm --nodeps --noplugins "$@"; }
holds() { "$@" || abort "not true: $*"; }

# changes_were WORDS: systemctl has changed this since the last call.
changes_were() {
    holds test "$(xargs <root/changes)" = "$1"
    : >root/changes
}

create_root() {
    mkdir -p root/{bin,dev,run/{skein,systemd/system},usr/local/bin} "${ENABLED%/*}"
    touch root/changes root/dev/null
    echo 'root:x:0:0::/:/bin/sh' >root/etc/passwd
    echo 'root:x:0:' >root/etc/group
    cp "$busybox" root/bin/busybox
    chroot root /bin/busybox --install -s /bin
    python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("root/run/skein/agent.sock")'

    # BusyBox's shell would run its own applets through /proc.
    mkdir -p root/proc/self
    ln -s /bin/busybox root/proc/self/exe

    install /dev/stdin root/bin/systemctl <<SCRIPT
#!/bin/sh
case \$* in
    daemon-reload) exit ;;
    is-enabled*) exec test -L ${ENABLED#root} ;;
    is-active*skein) exec test -e /active ;;
    enable* | reenable*) ln -sf /usr/lib/systemd/system/skein.service ${ENABLED#root} ;;
    restart*) touch /active ;;
    stop*) rm -f /active ;;
    *) exit 1 ;;
esac
echo "\$1" >>/changes
SCRIPT
}

# rpm only warns of some scriptlets' failures.
succeeds() {
    exits_with 0 run_rpm "$@"
    not_printed 'scriptlet failed'
}

test_member_is_upgraded_but_not_removed() {
    create_root
    succeeds --install "$package"
    changes_were 'enable restart'
    holds cmp root/etc/default/skein "$checkout/packaging/default"
    holds grep -q '^ExecStart=/usr/bin/skein ' root/usr/lib/systemd/system/skein.service

    echo 'SKEIN_FLAGS=--data /srv/data' >root/etc/default/skein
    mkdir -p root/srv/data/{member,volumes}
    "$checkout/scripts/rpm.sh" "${package%.rpm}.deb" later.rpm 99999999
    succeeds --upgrade later.rpm
    changes_were restart
    holds test -L $ENABLED

    exits_with 1 run_rpm --erase skein
    printed 'skein node reset --yes --data /srv/data'
    changes_were ''
    succeeds --verify skein

    rmdir root/srv/data/member
    succeeds --erase skein
    changes_were stop
    holds test "$(find root -name '*skein*')" = root/etc/default/skein
    holds test -d root/srv/data/volumes
}

test_disabled_agent_is_restarted_only_if_it_runs() {
    create_root
    succeeds --install "$package"
    changes_were 'enable restart'

    rm $ENABLED
    succeeds --reinstall "$package"
    changes_were restart

    rm root/active
    succeeds --reinstall "$package"
    changes_were ''
}

test_package_replaces_the_tarball() {
    create_root
    touch root/usr/local/bin/skein
    cp "$checkout/packaging/skein.service" root/etc/systemd/system/

    succeeds --install "$package"
    holds test "$(readlink root/usr/local/bin/skein)" = /usr/bin/skein
    holds test ! -e root/etc/systemd/system/skein.service

    succeeds --erase skein
    holds test ! -L root/usr/local/bin/skein
}

test_edited_unit_is_kept_and_nothing_starts_without_systemd() {
    create_root
    rmdir root/run/systemd/system
    touch root/usr/local/bin/skein
    echo Nice=5 | cat "$checkout/packaging/skein.service" - >root/etc/systemd/system/skein.service

    succeeds --install "$package"
    printed 'has local changes'
    changes_were enable
}

run_tests "rpm tests"
