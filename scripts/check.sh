#!/usr/bin/env bash
# What `make check` runs: the checks that need no root. The commands select the same features as those of lint.sh and test.sh, so
# that they share their builds. With CRATE set, they cover only that crate, and its dependencies get only the features that it needs.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$checkout"
# shellcheck disable=SC1091
. .cache/env

step() { echo "check: $* [$SECONDS s]"; }

# Integration tests that need no root.
ROOTLESS_TESTS=(sim simulator tidy)

select_workspace() {
    format_scope=(--all)
    lint_scope=(--workspace --features fuzz/libfuzzer)
    test_scope=(--workspace --lib --bins "${ROOTLESS_TESTS[@]/#/--test=}")
}

select_crate() {
    local directory name

    # Each line is "NAME VERSION (DIRECTORY)".
    directory=$(cargo tree --locked --workspace --depth 0 --prefix none |
        awk -v name="$1" '$1 == name { sub(/^[^\/]*/, ""); sub(/\)( \(\*\))?$/, ""); print }')
    [ -n "$directory" ] || { echo "check: the workspace has no crate named '$1'" >&2; exit 2; }

    format_scope=(--package "$1")
    lint_scope=(--package "$1" --no-deps)
    if [ "$1" = fuzz ]; then lint_scope+=(--features libfuzzer); fi

    # Cargo rejects a target that the crate does not have.
    test_scope=(--package "$1" --bins)
    if [ -f "$directory/src/lib.rs" ]; then test_scope+=(--lib); fi
    for name in "${ROOTLESS_TESTS[@]}" fuzz; do
        if [ -d "$directory/tests/$name" ]; then test_scope+=(--test "$name"); fi
    done
}

if [ -n "${CRATE:-}" ]; then select_crate "$CRATE"; else select_workspace; fi

step "format"
cargo fmt "${format_scope[@]}" --check

step "clippy"
cargo clippy --locked "${lint_scope[@]}" --all-targets -- -D warnings

if [ -z "${CRATE:-}" ]; then
    step "scripts"
    scripts/test-scripts.sh
fi

step "tests that need no root"
# Unit tests that need root say so in their names, and run in `make test`.
if command -v cargo-nextest >/dev/null; then
    cargo nextest run --locked "${test_scope[@]}" --status-level slow "$@" -- --skip _needs_root
else
    scripts/cargo-test.sh "${test_scope[@]}" --no-fail-fast --quiet "$@" -- --skip _needs_root
fi

step "passed"
