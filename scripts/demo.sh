#!/usr/bin/env bash
# Runs the demo. Arguments go to `testbed demo`.
#
# With SKEIN_BIN, nothing is compiled: it runs that binary with TESTBED_BIN, or with the testbed next to it.
set -euo pipefail
# shellcheck source=scripts/prebuilt.sh
. "$(dirname "$0")/prebuilt.sh"
cd "$(dirname "$0")/.."

# A testbed from outside the checkout would use /var/lib/skein-testbed.
export SKEIN_CACHE=${SKEIN_CACHE:-$PWD/.cache}

directory=$SKEIN_CACHE/demo
previous=
for argument in "$@"; do
    if [ "$previous" = --directory ]; then directory=$argument; fi
    if [[ $argument = --directory=* ]]; then directory=${argument#*=}; fi
    previous=$argument
done

if [ -z "$binary" ]; then
    scripts/setup.sh --preflight "$directory" demo
    scripts/build.sh --workspace --bins
    testbed=${testbed:-${CARGO_TARGET_DIR:-target}/debug/testbed}
    binary=${CARGO_TARGET_DIR:-target}/debug/skein
elif [[ $("$binary" --version 2>/dev/null) != "skein "* ]]; then
    echo "demo: SKEIN_BIN must name a skein binary that runs on this machine, not $binary" >&2
    exit 1
elif [ ! -x "$testbed" ]; then
    echo "demo: put skein-testbed or testbed next to $binary, or set TESTBED_BIN to that program" >&2
    exit 1
else
    scripts/setup.sh --no-build --preflight "$directory" demo
fi

. scripts/env.sh
SKEIN_BIN=$(realpath "$binary") TESTBED_BIN=$(realpath "$testbed") exec "$testbed" demo "$@"
