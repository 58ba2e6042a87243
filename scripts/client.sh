#!/usr/bin/env bash
# Checks the client-only build of skein (docs/run/laptop.md). The stages `client` and `client-macos` run its steps.
#
#   scripts/client.sh linux    lints and builds it, and prints its path
#   scripts/client.sh macos    type-checks it for macOS, without linking; needs micromamba
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
# shellcheck disable=SC1091
. .cache/env

# A directory of its own, because the tests need the full `skein` in the usual one.
export CARGO_TARGET_DIR=${CLIENT_TARGET_DIR:-$PWD/target/client}

build_for_linux() {
    cargo build --locked -p cli --no-default-features
    cargo clippy --locked -p cli --no-default-features -- -D warnings

    local program=$CARGO_TARGET_DIR/debug/skein command message
    [[ $("$program" version) = *"client only"* ]]
    for command in "agent --data /none" init "node reset" "compose up"; do
        # shellcheck disable=SC2086
        message=$("$program" $command 2>&1) && exit 1
        [[ $message = *"needs a Linux node"* ]] || { echo "client: skein $command: $message" >&2; exit 1; }
    done

    echo "$program"
}

# Not every toolchain comes from rustup, so this compiles the standard library from conda-forge's copy of its source.
check_for_macos() {
    local target=aarch64-apple-darwin version sources ring
    version=$(rustc --version | cut -d' ' -f2)
    sources=$CARGO_TARGET_DIR/rust-src-$version
    if [ ! -d "$sources" ] && ! micromamba create --quiet --yes --prefix "$sources" --channel conda-forge "rust-src=$version"; then
        echo "client: micromamba could not install rust-src $version: conda-forge may not have that version yet" >&2
        exit 1
    fi

    # ring's C code needs Apple's SDK. An override of its `links` key skips its build script.
    ring=$(cargo pkgid ring)
    ring=${ring##*@}

    RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT=$sources/lib/rustlib/src/rust/library \
        cargo check --locked -p cli --target $target -Zbuild-std \
        --config "target.$target.ring_core_${ring//./_}_.rustc-link-lib=[]"
}

case ${1:-} in
    linux) build_for_linux ;;
    macos) check_for_macos ;;
    *) echo "usage: scripts/client.sh linux|macos" >&2; exit 2 ;;
esac
