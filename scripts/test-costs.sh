#!/usr/bin/env bash
# Runs the tests, and prints the twenty that use the most CPU time. Arguments go to nextest. The whole list is in target/test-costs.tsv.
#
# perf counts all descendants of a test. Its parent's accounting would miss those that die with a node's PID namespace.
set -euo pipefail

# nextest starts every test program through this script, also to list its tests.
if [ "${1:-}" = --measure ]; then
    shift
    [ -n "${NEXTEST_TEST_NAME:-}" ] || exec "$@"

    counts=$(mktemp "$SKEIN_TEST_COSTS/XXXXXX")
    echo "$NEXTEST_BINARY_ID $NEXTEST_TEST_NAME" >"$counts"
    exec perf stat --event task-clock --field-separator ' ' --append --output "$counts" -- "$@"
fi

cd "$(dirname "$0")/.."
. scripts/env.sh

SKEIN_TEST_COSTS=$(mktemp -d)
export SKEIN_TEST_COSTS
trap 'rm -rf "$SKEIN_TEST_COSTS"' EXIT

runner=CARGO_TARGET_$(uname -m)_UNKNOWN_LINUX_GNU_RUNNER
status=0
env "${runner^^}=$PWD/scripts/test-costs.sh --measure" LC_ALL=C scripts/test.sh "${@:---no-fail-fast}" || status=$?

# Depending on its version, perf reports milliseconds with their unit, or nanoseconds.
# shellcheck disable=SC2016
find "$SKEIN_TEST_COSTS" -type f -exec awk '
    FNR == 1 { name = $0 }
    FNR > 1 && /task-clock/ { printf "%.1f\t%s\n", $1 / ($2 == "msec" ? 1e3 : 1e9), name }' {} + | sort -rn >target/test-costs.tsv

echo "--- CPU seconds"
awk 'NR <= 20; { total += $1 } END { printf "%.0f\tin all %d tests\n", total, NR }' target/test-costs.tsv
exit $status
