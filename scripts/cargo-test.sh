#!/usr/bin/env bash
# `cargo test` with the given arguments. Unlike cargo, it fails if no test ran, as happens when a filter outlives a test's name.
set -euo pipefail
cd "$(dirname "$0")/.."

log=$(mktemp)
trap 'rm -f "$log"' EXIT

scripts/cargo.sh test --locked "$@" | tee "$log"
grep -q 'test result: .*ok.*\. [1-9][0-9]* passed' "$log" || { echo "test: no test matches 'cargo test $*'" >&2; exit 1; }
