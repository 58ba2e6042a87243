#!/usr/bin/env bash
# cargo build with the given arguments, and how long it took.
set -euo pipefail
cd "$(dirname "$0")/.."

began=$SECONDS
scripts/cargo.sh build --locked "$@"
echo "cargo build took $((SECONDS - began)) s"
