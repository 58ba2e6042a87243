#!/usr/bin/env bash
# Repacks skein's .deb as an .rpm, so that both have the same files and the same scripts.
#
#   scripts/rpm.sh FILE.deb FILE.rpm [RELEASE]    RELEASE replaces the part of the version after the last hyphen
set -euo pipefail
umask 022
checkout=$(realpath "$(dirname "$0")/..")
# shellcheck source=scripts/setup/common.sh
. "$checkout/scripts/setup/common.sh"

[ $# = 2 ] || [ $# = 3 ] || { echo "usage: scripts/rpm.sh FILE.deb FILE.rpm [RELEASE]" >&2; exit 2; }
deb=$(realpath "$1")
rpm=$(realpath "$2")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# Without dpkg, which the machine may not have.
ar x "$deb"
mkdir files
tar -xf data.tar* -C files
tar -xf control.tar*
version=$(sed -n 's/^Version: //p' control)
cpu=$(cpu_of "$(sed -n 's/^Architecture: //p' control)")

# These systems keep units in /usr/lib, and rpm would take a percent sign for a macro.
if [ -d files/lib ]; then
    mv files/lib/systemd files/usr/lib/
    rmdir files/lib
fi
sed -i '1d; s| /lib/systemd/| /usr/lib/systemd/|; s/%/%%/g' postinst prerm postrm

# The package owns only the two directories that the spec names.
find files ! -type d -printf '/%P\n' | grep -vE '^/usr/share/(doc/)?skein/' >list

upstream=${version%-*}
rpmbuild -bb --quiet --nodeps --target "$cpu-linux" --define "_topdir $work" --define "_dbpath $work/database" \
    --define "skein_version ${upstream//-/\~}" --define "skein_release ${3:-${version##*-}}" \
    "$checkout/packaging/skein.spec" >/dev/null
mv RPMS/*/skein-*.rpm "$rpm"
