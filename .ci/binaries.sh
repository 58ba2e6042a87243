#!/usr/bin/env bash
# Builds the release binaries of these sources into .cache/binaries, unless they are there: .ci/binaries.sh HASH
#
# A binary names its commit, so every commit would give another one. The stages share one for as long as its sources stay the same.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/../scripts/user.sh"
cd "$(dirname "$0")/.."

[[ $# = 1 || $# = 2 && $2 = --check ]] || { echo "usage: .ci/binaries.sh HASH [--check]" >&2; exit 2; }
if [ $# = 1 ] && [ -z "${is_set_up:-}" ]; then scripts/setup.sh package; fi
if builds_as_caller; then exec "${as_builder[@]}" is_set_up=yes .ci/binaries.sh "$@"; fi
. scripts/cache.sh

directory=$(cached binaries "$1")
is_built() { [ "$(cat "$directory/sources" 2>/dev/null)" = "$1" ]; }

if [ $# = 2 ]; then
    is_built "$1"
    exit
fi

lock_cache binaries
if ! is_built "$1"; then
    ARCH='' scripts/release.sh skein testbed

    rm -f "$directory"/*
    install target/dist/skein "$directory/skein"
    install target/dist/skein-testbed "$directory/testbed"
    echo "$1" >"$directory/sources"
fi

sha256sum .cache/binaries/{skein,testbed}
