#!/usr/bin/env bash
# Builds target/perf/skein and target/perf/testbed for profiling: optimized, with symbols and frame pointers, and quick to rebuild.
set -euo pipefail
cd "$(dirname "$0")/.."

RUSTFLAGS="-C force-frame-pointers=yes" scripts/build.sh --profile perf --workspace --bins
echo "perf: ${CARGO_TARGET_DIR:-target}/perf/skein and testbed"
