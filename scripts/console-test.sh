#!/usr/bin/env bash
# Runs the console's Playwright tests against a new three-node cluster. Arguments go to Playwright.
# The browser runs in the cluster's client namespace, which has no route to any other network.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
PATH=$PWD/.cache/compose/bin:$PATH

SKEIN_BIN=$(realpath "${SKEIN_BIN:-${CARGO_TARGET_DIR:-target}/debug/skein}")
TESTBED_BIN=$(realpath "${TESTBED_BIN:-${CARGO_TARGET_DIR:-target}/debug/testbed}")
export SKEIN_BIN TESTBED_BIN SKEIN_CLUSTER=$PWD/.cache/console/cluster
testbed() { "$TESTBED_BIN" "$1" --directory "$SKEIN_CLUSTER" "${@:2}"; }

testbed down >/dev/null
trap 'testbed down >/dev/null; return_to_builder "$checkout/cli/console"' EXIT
testbed up >/dev/null
cd cli/console
testbed shell outside node_modules/.bin/playwright test "$@"
