#!/usr/bin/env bash
# Checks the client-only build of skein (docs/run/laptop.md). The stages `client` and `client-macos` run its steps.
#
#   scripts/client.sh linux    lints and builds it, and prints its path
#   scripts/client.sh macos    type-checks it for macOS, without linking; needs rustup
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

check_for_macos() {
    local target=aarch64-apple-darwin ring
    if ! rustup target add $target; then
        echo "client: the standard library for $target is needed: install rustup, then run this again" >&2
        exit 1
    fi

    # ring's C code needs Apple's SDK. An override of its `links` key skips its build script.
    ring=$(cargo pkgid ring)
    ring=${ring##*@}

    cargo check --locked -p cli --target $target --config "target.$target.ring_core_${ring//./_}_.rustc-link-lib=[]"
}

case ${1:-} in
    linux) build_for_linux ;;
    macos) check_for_macos ;;
    *) echo "usage: scripts/client.sh linux|macos" >&2; exit 2 ;;
esac
