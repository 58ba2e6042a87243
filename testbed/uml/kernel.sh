#!/usr/bin/env bash
# Builds User Mode Linux from Debian's kernel source into .cache/uml/linux, unless it is up to date. `scripts/setup.sh uml` calls it.
#
# Debian's own build lacks the inet family of nftables, NAT and WireGuard. The source is that of the backports, because
# User Mode Linux has had several CPUs only since 6.19.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/cache.sh

SUITE=trixie-backports
KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg
CONFIG=$PWD/testbed/uml/kernel.config

fail() {
    echo "uml: $*" >&2
    exit 1
}

# Unpacks the source into $work/linux. The machine's apt configuration and package lists stay as they are.
fetch_source() {
    local mirror package
    local options=(-qq -o "Dir::State=$work" -o Dir::State::status=/dev/null -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)"
        -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=- -o Acquire::Languages=none)

    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || fail "apt knows no Debian mirror: use Debian, and run 'apt-get update'"

    mkdir -p "$work/lists/partial" "$work/linux"
    echo "deb [signed-by=$KEYRING] $mirror $SUITE main" >"$work/sources.list"
    apt-get "${options[@]}" update

    package=$(apt-cache "${options[@]}" depends linux-source | awk '$1 == "Depends:" { print $2 }')
    (cd "$work" && apt-get "${options[@]}" download "$package")
    dpkg-deb --extract "$work"/*.deb "$work/package"
    tar -xf "$work/package/usr/src/$package.tar.xz" -C "$work/linux" --strip-components=1
}

build() {
    local missing

    make -s -C "$work/linux" ARCH=um "KCONFIG_ALLCONFIG=$CONFIG" alldefconfig
    if missing=$(grep '^CONFIG_' "$CONFIG" | grep -vxFf "$work/linux/.config"); then
        fail "this source lacks options of $CONFIG, or they have new dependencies: ${missing//$'\n'/ }"
    fi

    make -s -C "$work/linux" ARCH=um "-j$(nproc)" linux
}

version=$(cat testbed/uml/kernel.sh "$CONFIG" | sha256sum)
cache=$(cached uml "$version")
[ "$(cat "$cache/version" 2>/dev/null)" != "$version" ] || exit 0

echo "uml: building the kernel; this takes minutes, once"
work=$cache/build
trap 'rm -rf "$work"' EXIT
rm -rf "$work"

fetch_source
build
install "$work/linux/linux" "$cache/linux"
echo "$version" >"$cache/version"
