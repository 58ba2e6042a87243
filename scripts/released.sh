#!/usr/bin/env bash
# Provides the `skein` of an earlier commit as .cache/released/COMMIT/skein, for tests that upgrade from it.
#
#   scripts/released.sh COMMIT               builds it, unless the user's cache directory has it
#   scripts/released.sh COMMIT FILE SHA256   takes a binary that was built elsewhere, if it has this checksum
#   scripts/released.sh COMMIT --check       only tells by its exit status whether it is there
#
# The build is optimized: emulated machines keep no leader with a debug build.
set -euo pipefail
. "$(dirname "$0")/user.sh"

fail() {
    echo "released: $*" >&2
    exit 1
}

if [[ ! ${1:-} =~ ^[[:alnum:]][[:alnum:]._-]*$ ]] || [[ $# != [13] && $#:${2:-} != 2:--check ]]; then
    echo "usage: scripts/released.sh COMMIT [FILE SHA256 | --check]" >&2
    exit 2
fi
commit=$1
if [ $# = 3 ]; then set -- "$commit" "$(realpath -m "$2")" "$3"; fi
cd "$(dirname "$0")/.."

# The set-up may need root, which the build does not.
if builds_as_caller; then
    if [ $# = 1 ]; then scripts/setup.sh; fi
    exec "${as_builder[@]}" scripts/released.sh "$@"
fi

# A binary that is there needs no history.
if [ ! -x ".cache/released/$commit/skein" ] || [ $# = 3 ]; then
    git cat-file -e "$commit^{commit}" 2>/dev/null ||
        fail "this checkout has no commit $commit: name one of CHANGELOG.md, and use a clone with all its history (git fetch --unshallow)"
fi

. scripts/cache.sh
build_command=(cargo build --release --locked -p cli --bin skein)
place=$(cached "released/$commit" "${build_command[*]}")

# accept FILE SHA256
accept() {
    local checksum version
    [ -f "$1" ] || fail "$1 is not a file"

    # The copy is checked, and nothing runs before that.
    trap 'rm -f "$place/skein.new"' EXIT
    install "$1" "$place/skein.new"
    checksum=$(sha256sum <"$place/skein.new" | cut -d' ' -f1)
    [ "$checksum" = "${2,,}" ] || fail "$1 has the SHA-256 $checksum, not $2: fetch it again"

    version=$(git show "$commit:Cargo.toml" | sed -n 's/^version = "\(.*\)"$/\1/p')
    [ "$("$place/skein.new" --version 2>/dev/null)" = "skein $version" ] || fail "$1 is not skein $version for this machine: name the binary of $commit"

    mv "$place/skein.new" "$place/skein"
}

build() {
    scripts/setup.sh
    # shellcheck disable=SC1091
    . .cache/env

    # Sources and target directory of its own: nothing of the workspace is built again for it. Nothing of an earlier, killed run is used.
    work=$place/build
    trap 'rm -rf "$work"' EXIT
    rm -rf "$work"
    mkdir -p "$work"
    git archive "$commit" | tar -x -C "$work"
    (cd "$work" && CARGO_TARGET_DIR=$work/target "${build_command[@]}")
    mv "$work/target/release/skein" "$place/skein"
}

if [ $# = 2 ]; then
    [ -x "$place/skein" ]
    exit
fi

lock_cache "released-$commit"
if [ $# = 1 ] && [ -x "$place/skein" ]; then exit 0; fi

if [ $# = 3 ]; then accept "$2" "$3"; else build; fi
echo "released: .cache/released/$commit/skein"
