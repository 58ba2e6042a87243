#!/usr/bin/env bash
# Keeps the compiled dependencies of the debug build in the user's cache directory, for the next clone on this machine.
#
#   .ci/dependencies.sh restore    copies them into a checkout that has no build yet
#   .ci/dependencies.sh save       replaces them, if a manifest has changed
#
# The workspace's own crates are never kept. Cargo judges those by their files' times, so it could take another checkout's code for
# this one's. It judges dependencies by their versions, features and flags, and compiles again what does not match.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/../scripts/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
. scripts/cache.sh

TARGET=${CARGO_TARGET_DIR:-target}
# Versions that are no longer used accumulate. Above this size, the next run starts afresh.
LIMIT_MEGABYTES=5000

# Build scripts probe the C compiler and its libraries, and cargo does not notice when those change.
compilers() {
    # shellcheck disable=SC1091
    . .cache/env
    rustc --version --verbose
    cc --version
    protoc --version
    pkg-config --modversion libseccomp || true
}

manifests() { find Cargo.lock Cargo.toml ./*/Cargo.toml ./*/*/Cargo.toml -not -path "./target/*" -exec cat {} + | sha256sum; }

restore() {
    if [ -e "$TARGET/debug" ] || [ ! -f "$kept/manifests" ]; then return 0; fi

    rm -rf "$TARGET/restored"
    mkdir -p "$TARGET"
    cp -a --reflink=auto "$kept/debug" "$TARGET/restored"
    mv "$TARGET/restored" "$TARGET/debug"
    echo "ci: restored the compiled dependencies from $kept"
}

save() {
    local scratch=$TARGET/dependencies
    [ "$(cat "$kept/manifests" 2>/dev/null)" != "$(manifests)" ] || return 0

    # Links cost nothing, and cargo only removes them.
    rm -rf "$scratch"
    mkdir "$scratch"
    cp -al "$TARGET/debug" "$TARGET/CACHEDIR.TAG" "$scratch" 2>/dev/null || [ -d "$scratch/debug" ]
    rm -rf "$scratch"/debug/{incremental,.cargo-*}
    scripts/cargo.sh clean --quiet --locked --workspace --target-dir "$scratch"

    # The file `manifests` marks the entry as complete.
    rm -rf "$kept/manifests" "$kept/debug"
    if [ "$(du -sm "$scratch" | cut -f1)" -le $LIMIT_MEGABYTES ]; then
        cp -a --reflink=auto "$scratch/debug" "$kept/debug"
        manifests >"$kept/manifests"
        echo "ci: saved the compiled dependencies in $kept"
    fi
    rm -rf "$scratch"
}

[[ $# = 1 && $1 =~ ^(restore|save)$ ]] || { echo "usage: .ci/dependencies.sh restore|save" >&2; exit 2; }

lock_cache dependencies
kept=$(cached dependencies "$(compilers)")
"$1"
