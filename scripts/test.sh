#!/usr/bin/env bash
# Every test of the workspace. Arguments go to nextest.
#
# With --cgroup2 as the first argument, they run in User Mode Linux, whose kernel has only cgroup v2 (testbed/uml/run.sh).
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh

[ "$(id -u)" = 0 ] || { echo "test: needs root: namespaces, nft and containers are real here" >&2; exit 1; }
command -v cargo-nextest >/dev/null || { echo "test: needs cargo-nextest: run 'scripts/setup.sh test'" >&2; exit 1; }

is_in_guest=
if [ "${1:-}" = --cgroup2 ]; then
    is_in_guest=yes
    shift
    [ $# -gt 0 ] || { echo "test: --cgroup2 needs a filter: see 'make test-cgroup2'" >&2; exit 2; }
fi

# The binaries as well as the tests: clusters of the testbed run the `skein` that was built beside them.
scripts/build.sh --workspace --all-targets
[ $# -gt 0 ] || scripts/test-scripts.sh

nextest=(cargo nextest)
if builds_as_caller; then
    # nextest runs the tests as root, and compiles as the user through CARGO. It calls rustc directly, not through the user's rustup.
    nextest=(cargo-nextest nextest)
    export CARGO=$PWD/scripts/cargo.sh
    PATH=$("${as_builder[@]}" bash -c '. .cache/env; rustc --print sysroot')/bin:$PATH
    trap 'return_to_builder "${CARGO_TARGET_DIR:-target}"/{tmp,nextest} target/nextest' EXIT
fi

options=(--locked --workspace)
if [ -n "$is_in_guest" ]; then
    # The guest gets a description of the build, so that it never runs cargo.
    metadata=$PWD/target/uml
    mkdir -p "$metadata"
    "${nextest[@]}" list "${options[@]}" --list-type binaries-only --message-format json >"$metadata/binaries.json"
    scripts/cargo.sh metadata --locked --no-deps --format-version 1 >"$metadata/cargo.json"

    nextest=(testbed/uml/run.sh cargo-nextest nextest)
    options=(--binaries-metadata "$metadata/binaries.json" --cargo-metadata "$metadata/cargo.json")
fi

# nextest ends a test after so many periods, so it is enough to stretch their number.
if [ -n "${SKEIN_TEST_SLOWDOWN:-}" ]; then
    [[ $SKEIN_TEST_SLOWDOWN =~ ^([1-9][0-9]?|100)$ ]] || { echo "test: set SKEIN_TEST_SLOWDOWN to a whole number from 1 to 100" >&2; exit 2; }
    awk -v factor="$SKEIN_TEST_SLOWDOWN" -v key='terminate-after = ' \
        'match($0, key "[0-9]+") { sub(key "[0-9]+", key factor * substr($0, RSTART + length(key), RLENGTH - length(key))) } 1' \
        .config/nextest.toml >.cache/nextest.toml
    options+=(--config-file .cache/nextest.toml)
fi

# A test that needs one cgroup version says so in its name, and fails without it. A hybrid machine has both.
skips=()
missing_versions=()
[[ -e /sys/fs/cgroup/freezer && -z $is_in_guest ]] || missing_versions+=(v1)
[[ -e /sys/fs/cgroup/cgroup.controllers || -e /sys/fs/cgroup/unified/cgroup.controllers || -n $is_in_guest ]] || missing_versions+=(v2)

# A filter may not select them at all. nextest counts them as skipped in either case.
for version in "${missing_versions[@]}"; do
    skips+=(--skip "_needs_cgroup_$version")
    [[ $# -gt 0 && -z $is_in_guest ]] || echo "SKIPPED: the tests named *_needs_cgroup_$version, because this kernel has no cgroup $version"
done

if [[ ! -e /proc/sys/abi/vsyscall32 || -n $is_in_guest ]]; then
    skips+=(--skip _needs_i386)
    [[ $# -gt 0 && -z $is_in_guest && $* != *"--profile stress"* ]] || echo "SKIPPED: the tests named *_needs_i386, because this kernel runs no i386 programs"
fi
[[ " $* " = *" -- "* ]] || skips=(-- "${skips[@]}")

"${nextest[@]}" run "${options[@]}" "$@" "${skips[@]}"
# The simulator's own test: the same tests with bugs put in, which it has to find.
# (The whole workspace is named so that no other crate is built again.)
[ $# -gt 0 ] || "${nextest[@]}" run "${options[@]}" --features raft-store/planted-bugs --test sim planted
