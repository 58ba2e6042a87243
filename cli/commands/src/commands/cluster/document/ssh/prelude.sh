# shellcheck shell=bash disable=SC2034
# Precedes every script. None of them has a backslash, which login shells unquote differently.
set -eu
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin

agent_flag() { grep -s ^SKEIN_FLAGS= /etc/default/skein | grep -Eo -- "--$1[ =]+/[[:alnum:]/._-]+" | grep -o "/.*" || echo "$2"; }

creating=/var/lib/skein-apply.creating
installing=/run/skein-install.lock
installed=/var/lib/skein-apply.package
data=$(agent_flag data /var/lib/skein)
# A reset deletes it, together with the identity that it vouches for.
leaving=$data/member/leaving

clean_up() { rm -rf "$work"; }
enter_work_directory() {
    work=$(mktemp -d /var/tmp/skein-apply.XXXXXX)
    trap clean_up EXIT
    cd "$work" || exit

    # A new machine may still be installing its updates. An older package undoes an upgrade.
    echo "DPkg::Lock::Timeout 300; APT::Get::allow-downgrades true;" >apt.conf
    export APT_CONFIG=$work/apt.conf DEBIAN_FRONTEND=noninteractive
}

# With its output in a file, a package manager survives the loss of the connection.
attempt() { flock -o "$installing" "$@" &>log; }
give_up() { tail -n 15 log >&2; exit 1; }

# DPkg::Lock::Timeout does not cover the lock of the lists.
update_lists() {
    for _ in {1..100}; do
        if LC_ALL=C apt-get update &>update.log || ! grep -q "Could not get lock" update.log; then return; fi
        sleep 3
    done
}

binary_checksum() { sha256sum <"$(command -v skein)" | cut -c 1-64; }
is_deb() { dpkg-query --status skein 2>/dev/null | grep -Eq "^Status: [a-z]+ [a-z]+ (installed|half-|unpacked|triggers-)"; }
