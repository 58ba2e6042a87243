#!/usr/bin/env bash
# Builds target/dist/skein: one static, position-independent, stripped file, smaller than 80 MB.
#
#   scripts/release.sh testbed         builds target/dist/skein-testbed in the same way
#   scripts/release.sh skein testbed   builds both
#
# With ARCH set to another architecture than this machine's, it builds in target/dist/ARCH, after `scripts/setup.sh ARCH`.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
. scripts/target.sh

[ $# -gt 0 ] || set -- skein
for binary in "$@"; do
    [[ $binary =~ ^(skein|testbed)$ ]] || { echo "usage: scripts/release.sh [skein] [testbed]" >&2; exit 2; }
done

# The linker would find out only after everything is compiled. A cross toolchain brings its own.
if [ "$ARCH" = "$(machine_arch)" ]; then
    for library in libc.a libseccomp.a; do
        static_library $library >/dev/null || { echo "release: $library is missing: run 'scripts/setup.sh package'" >&2; exit 1; }
    done
fi

LIMIT=80000000
# Own directory: these flags would make cargo build everything in target/ anew, each time they change.
export CARGO_TARGET_DIR=$PWD/target/static
# With its default of full RELRO, rustc calls other crates through a table, which every process would have to relocate.
# The linker's flag keeps that protection.
export RUSTFLAGS="$RUSTFLAGS -C target-feature=+crt-static -C relro-level=partial -C link-arg=-Wl,-z,now"
export LIBSECCOMP_LINK_TYPE=static
if [[ $target == aarch64-* ]]; then
    export SKEIN_LINKER=${CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER:-cc}
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=$PWD/scripts/static-pie.sh
fi

# The selected packages decide the dependencies' features. Selecting both, whichever binary is wanted, compiles each crate once.
# testbed/tidy/tests/tidy/features.rs checks that skein gains no feature from that.
scripts/build.sh --profile dist -p cli -p testbed "${@/#/--bin=}" --target "$target"

for binary in "$@"; do
    built=$CARGO_TARGET_DIR/$target/dist/$binary
    name=${binary/testbed/skein-testbed}

    if readelf --dynamic "$built" | grep NEEDED; then echo "release: $built is not static" >&2; exit 1; fi
    [[ $(readelf --file-header "$built") == *" DYN "* ]] || { echo "release: $built is not position-independent" >&2; exit 1; }
    [[ $(readelf --dynamic "$built") == *BIND_NOW* && $(readelf --segments "$built") == *GNU_RELRO* ]] ||
        { echo "release: $built has writable relocations" >&2; exit 1; }
    [[ $(readelf --sections "$built") != *" .symtab "* ]] || { echo "release: $built is not stripped" >&2; exit 1; }
    size=$(stat -c %s "$built")
    [ "$size" -lt $LIMIT ] || { echo "release: $built has $size bytes, the limit is $LIMIT" >&2; exit 1; }
    $emulator "$built" --version >/dev/null || { echo "release: $built does not run" >&2; exit 1; }

    install -D -m 0755 "$built" "$dist/$name"
    echo "release: $dist/$name, static, $size bytes"
done
