#!/usr/bin/env bash
# Runs the console's Playwright tests against a new three-node cluster. Arguments go to Playwright.
# The browser runs in the cluster's client namespace, which has no route to any other network.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
PATH=$PWD/.cache/compose/bin:$PATH

SKEIN_BINARIES=$(realpath "${CARGO_TARGET_DIR:-target}/debug")
export SKEIN_BINARIES SKEIN_CLUSTER=$PWD/.cache/console/cluster
testbed() { "$SKEIN_BINARIES/testbed" "$1" --directory "$SKEIN_CLUSTER" "${@:2}"; }

testbed down >/dev/null
trap 'testbed down >/dev/null; return_to_builder "$checkout/cli/console"' EXIT
testbed up >/dev/null
cd cli/console
testbed shell outside node_modules/.bin/playwright test "$@"
