#!/usr/bin/env bash
# Packs what `make release` makes (or SKEIN_BIN) into target/dist: a .deb, an .rpm, a tarball, install.sh and their SHA256SUMS.
# skein-testbed is TESTBED_BIN, or the testbed next to SKEIN_BIN, or is built. With ARCH set to another architecture than this
# machine's, it packs into target/dist/ARCH.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
. "$(dirname "$0")/prebuilt.sh"
cd "$(dirname "$0")/.."
. scripts/target.sh

# In one call, the two binaries are linked in parallel.
if [ -z "$binary$testbed" ]; then scripts/release.sh skein testbed; binary=$dist/skein testbed=$dist/skein-testbed; fi
[ -n "$binary" ] || { scripts/release.sh; binary=$dist/skein; }
version=$($emulator "$binary" --version | sed -n 's/^skein //p') || true
[ -n "$version" ] || { echo "package: $binary is not a skein binary for $ARCH" >&2; exit 1; }
[ -n "$testbed" ] || { scripts/release.sh testbed; testbed=$dist/skein-testbed; }
$emulator "$testbed" up --help >/dev/null || { echo "package: $testbed is not a working testbed binary" >&2; exit 1; }
if readelf --dynamic "$binary" 2>/dev/null | grep NEEDED >/dev/null; then echo "package: $binary is not static, and the package does not ask for its libraries" >&2; fi
# With the commit's time, so that apt and dnf take a later build of one version for an upgrade.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
version+=-$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d.%H%M%S)
name=skein_${version}_$ARCH

stage=.cache/package
rm -rf $stage $dist/skein_* $dist/SHA256SUMS
mkdir -p $stage $dist
install -m 0755 "$binary" $stage/skein
install -m 0755 "$testbed" $stage/skein-testbed
sed 's|/usr/local/bin/|/usr/bin/|' packaging/skein.service >$stage/skein.service
$emulator $stage/skein man $stage/man >/dev/null
gzip -9n $stage/man/*
# Asked for when they are used: they stay right when `skein upgrade` replaces the binary.
echo 'source <(skein completion bash)' >$stage/bash
echo 'skein completion fish | source' >$stage/fish
# shellcheck disable=SC2016
printf '#compdef skein\nsource <(skein completion zsh) && $_comps[skein] "$@"\n' >$stage/zsh
cargo deb -p cli --locked --target "$target" --no-build --no-strip --fast --deb-version "$version" --output "$dist/$name.deb" >/dev/null
scripts/rpm.sh "$dist/$name.deb" "$dist/$name.rpm"

tar -czf "$dist/$name.tar.gz" --owner=0 --group=0 --sort=name --mtime="@$SOURCE_DATE_EPOCH" --transform "s|^|$name/|" \
    LICENSE README.md README.ja.md CHANGELOG.md ARCHITECTURE.md CONTRIBUTING.md SECURITY.md docs examples -C "$PWD/$stage" skein skein-testbed -C "$PWD/packaging" skein.service -C "$PWD/scripts" install.sh
cp scripts/install.sh $dist/
(cd $dist && sha256sum "$name".* install.sh >SHA256SUMS)
echo "package: $dist/$name.deb, .rpm and .tar.gz, install.sh, SHA256SUMS"
