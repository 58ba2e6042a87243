#!/usr/bin/env bash
# run.sh [PROGRAM]...: plays the scenarios of examples/clustered, unchanged. SKEIN_BIN and TESTBED_BIN replace the release binaries.
set -euo pipefail
cd "$(dirname "$0")/../.."

[ $# -gt 0 ] || set -- etcd redis-sentinel patroni
for program; do
    if [ ! -f "examples/clustered/$program/scenario.yaml" ]; then
        echo "clustered: unknown program '$program' (etcd, redis-sentinel, patroni)" >&2
        exit 2
    fi
done

export SKEIN_BIN=${SKEIN_BIN:-$PWD/target/dist/skein}
directory=${SKEIN_CACHE:-.cache}/clustered

# A copy keeps the image out of examples/, which is packaged.
mkdir -p "$directory"
rm -rf "$directory/examples"
cp -r examples/clustered "$directory/examples"
testbed/clustered/image.sh "$directory/examples/image.tar"

status=0
for program; do
    "${TESTBED_BIN:-target/dist/skein-testbed}" run "$directory/examples/$program/scenario.yaml" --directory "$directory/$program" || status=$?
    [ "$status" != 130 ] || break
done
exit "$status"
