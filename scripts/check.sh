#!/usr/bin/env bash
# What `make check` runs: the checks that need no root. The commands select the same features as those of lint.sh and test.sh, so
# that they share their builds.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$checkout"
# shellcheck disable=SC1091
. .cache/env

step() { echo "check: $* [$SECONDS s]"; }

step "format"
cargo fmt --all --check

step "clippy"
cargo clippy --locked --workspace --all-targets --features fuzz/libfuzzer -- -D warnings

step "scripts"
scripts/test-scripts.sh

step "unit tests, simulator and repository conventions"
# Unit tests that need root say so in their names, and run in `make test`.
targets=(--locked --workspace --lib --bins --test sim --test tidy)
if command -v cargo-nextest >/dev/null; then
    cargo nextest run "${targets[@]}" --status-level slow "$@" -- --skip _needs_root
else
    cargo test "${targets[@]}" --no-fail-fast --quiet "$@" -- --skip _needs_root
fi

step "passed"
