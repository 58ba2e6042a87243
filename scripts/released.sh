#!/usr/bin/env bash
# Builds the `skein` of an earlier commit into .cache/released/COMMIT/skein, for tests that upgrade from it. Does nothing when it is there.
# Optimised: emulated machines keep no leader with a debug build.
set -euo pipefail
. "$(dirname "$0")/user.sh"
cd "$(dirname "$0")/.."

[ $# = 1 ] || { echo "usage: scripts/released.sh COMMIT" >&2; exit 2; }
commit=$1
place=$PWD/.cache/released/$commit
[ ! -x "$place/skein" ] || exit 0

# The set-up may need root, which the build does not.
if builds_as_caller; then scripts/setup.sh; exec "${as_builder[@]}" scripts/released.sh "$commit"; fi

git cat-file -e "$commit^{commit}" 2>/dev/null || {
    echo "released: this clone's history lacks $commit: fetch all of it (git fetch --unshallow), then run this again" >&2
    exit 1
}

scripts/setup.sh
# shellcheck disable=SC1091
. .cache/env

# Sources and target directory of its own: nothing of the workspace is built again for it. Nothing of an earlier, killed run is used.
work=$place/build
trap 'rm -rf "$work"' EXIT
rm -rf "$work"
mkdir -p "$work"
git archive "$commit" | tar -x -C "$work"
(cd "$work" && CARGO_TARGET_DIR=$work/target cargo build --release --locked -p cli --bin skein)
mv "$work/target/release/skein" "$place/skein"
echo "released: .cache/released/$commit/skein"
