#!/usr/bin/env bash
# Coverage-guided fuzzing with cargo-fuzz: scripts/fuzz-guided.sh SECONDS [TARGET]...
#
# Each target runs for that long, one per core. The corpus grows in .cache/fuzz/TARGET from run to run, and a failing
# input is saved as testbed/fuzz/corpus/TARGET/find-*, where `make test` checks it.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
# shellcheck disable=SC1091
. .cache/env

seconds=$1; shift
[ $# -gt 0 ] || set -- manifest protobuf spdy dockerfile http-framing scenario compose-file

# Sanitizers need a nightly compiler, and the parsers have no unsafe code. Overflow checks stay on.
CARGO_PROFILE_RELEASE_OPT_LEVEL=1 cargo fuzz build --fuzz-dir testbed/fuzz --sanitizer none --features libfuzzer --codegen-units 16 --strip-dead-code \
    --target-dir target/fuzz guided
export guided
guided=target/fuzz/$(rustc --print host-tuple)/release/guided

run() {
    local seconds=$1 target=$2 corpus=.cache/fuzz/$2 finds=testbed/fuzz/corpus/$2 status=0
    mkdir -p "$corpus" "$finds"
    SKEIN_FUZZ_TARGET=$target SKEIN_FUZZ_CORPUS=$corpus "$guided" -max_total_time="$seconds" -max_len=4096 \
        -timeout=10 -rss_limit_mb=1024 -artifact_prefix="$finds/find-" "$corpus" "$finds" >"$corpus.log" 2>&1 || status=1
    rmdir --ignore-fail-on-non-empty "$finds"
    if [ $status = 0 ]; then echo "$target: $(grep DONE "$corpus.log")"; else tail -n 40 "$corpus.log"; fi
    return $status
}
export -f run
printf '%s\n' "$@" | xargs --max-procs "$(nproc)" --max-args 1 bash -c 'run "$@"' run "$seconds"
