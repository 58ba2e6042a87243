#!/usr/bin/env bash
# Runs the tests of the repository's own scripts. They need neither root nor a build.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/setup/test.sh
scripts/cache-test.sh
.ci/test.sh
testbed/vm/assertions-test.sh
