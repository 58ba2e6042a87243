#!/usr/bin/env bash
# Tests .ci/run on tables of fake stages: .ci/test.sh [TEST]...
# shellcheck disable=SC2016
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/testing.sh

if ! command -v git >/dev/null; then
    echo "SKIPPED: the tests of .ci/run, because git is not installed"
    exit 0
fi

ci=$PWD/.ci
# The tests' repositories are independent of the user's settings, and of a git hook that runs this.
unset "${!GIT_@}" SUDO_UID
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1

commit() {
    git add --all
    git -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty --message change
    head=$(git rev-parse --short=12 HEAD)
}

# Creates a repository with the table on standard input. `fake NAME [COMMAND [NEEDS]]` adds a stage that logs its start.
repository() {
    mkdir .ci .cache
    cp "$ci/run" "$ci/record.sh" .ci
    printf '%s\n' .cache output >.gitignore

    cat >.ci/table
    cat - .ci/table >.ci/stages.sh <<'TABLE'
DEFAULT_STAGES=(a b)
LIMIT_SECONDS=600
LONG_MARGIN_SECONDS=600
fake() { stage "$1" 20 "${3:-}" "Purpose of $1" "echo $1 >>.cache/ran; ${2:-}"; }
TABLE

    git init --quiet
    commit
}

# ran NAMES: exactly these commands have started since the last call.
ran() {
    local names
    touch .cache/ran
    names=$(xargs <.cache/ran)
    rm .cache/ran
    [ "$names" = "$1" ] || abort "'$names' ran instead of '$1'"
}

test_default_run_stops_at_a_failure_and_never_resumes() {
    repository <<<'fake a "test ! -e .cache/broken"; fake b; fake c'
    exits_with 0 .ci/run
    exits_with 0 .ci/run
    ran "a b a b"

    touch .cache/broken
    exits_with 1 .ci/run
    ran a
    printed "ci: a failed"
}

test_long_run_continues_after_a_failure_and_resumes() {
    repository <<<'fake a; fake b "test -e .cache/fixed; echo reached"; fake c'
    exits_with 1 .ci/run long
    ran "a b c"
    printed "^b +failed +at $head "
    printed "^2 of 3 stages have passed at $head$"
    not_printed reached

    touch .cache/fixed
    exits_with 0 .ci/run long
    ran b
    printed "^reached$"

    exits_with 0 .ci/run long
    ran ""
    printed "^3 of 3 stages"

    exits_with 0 .ci/run long --all
    exits_with 0 .ci/run long b
    ran "a b c b"
}

test_pass_counts_only_for_its_commit_with_a_clean_tree() {
    repository <<<'fake a'
    exits_with 0 .ci/run long

    touch untracked
    exits_with 0 .ci/run long
    exits_with 0 .ci/run long
    ran "a a a"
    printed "^a +passed +at $head-dirty .*last passed at $head$"

    commit
    exits_with 0 .ci/run long
    ran a
}

test_edit_during_a_stage_makes_its_result_dirty() {
    repository <<<'fake a "touch edited"'
    exits_with 0 .ci/run long
    rm edited

    exits_with 0 .ci/run long
    ran "a a"
}

test_checkout_without_history_never_resumes() {
    repository <<<'fake a'
    rm -rf .git
    export GIT_CEILING_DIRECTORIES=${PWD%/*}

    exits_with 0 .ci/run long
    exits_with 0 .ci/run long
    ran "a a"
}

test_failure_revokes_a_pass() {
    repository <<<'fake a "test ! -e .cache/broken"'
    exits_with 0 .ci/run long
    touch .cache/broken
    exits_with 1 .ci/run long a

    exits_with 1 .ci/run long
    ran "a a a"
}

test_record_keeps_only_the_last_result_and_the_last_pass() {
    repository <<<'fake a "test ! -e .cache/broken"'
    exits_with 0 .ci/run long
    local passed_at=$head

    touch .cache/broken
    echo "removed-stage $head passed 1" >>.cache/ci/results
    for _ in 1 2 3; do
        commit
        exits_with 1 .ci/run long
    done

    [ "$(wc -l <.cache/ci/results)" = 2 ] || abort "the record has grown: $(<.cache/ci/results)"
    exits_with 0 .ci/run status
    printed "^a +failed +at $head .*last passed at $passed_at$"
}

test_prerequisite_is_built_once() {
    repository <<<'prerequisite build 1 "" "echo build >>.cache/ran"; fake a; fake b "" build; fake c "" build'
    exits_with 0 .ci/run long
    ran "a build b c"

    exits_with 0 .ci/run long c
    ran "build c"
}

test_failed_prerequisite_blocks_only_the_stages_that_need_it() {
    repository <<<'prerequisite build 1 "" "echo build >>.cache/ran; false"; fake a "" build; fake b "" build; fake c'
    exits_with 1 .ci/run long
    ran "build c"
    printed "^b +blocked"
}

test_skipped_checks_are_recorded() {
    repository <<<'fake a "echo SKIPPED: advisories; echo SKIPPED: cgroup v1"'
    exits_with 0 .ci/run long

    exits_with 0 .ci/run status
    printed "^a +passed .*skipped: advisories; cgroup v1$"
}

test_stage_that_hangs_is_stopped() {
    repository <<<'LIMIT_SECONDS=$((5 * ${SKEIN_TEST_SLOWDOWN:-1})); fake a "exec sleep 600"; fake b'
    exits_with 1 .ci/run long
    ran "a b"
    printed "^a +timeout"
    printed "ci: a exceeded the time limit"
}

test_run_ends_at_its_limit() {
    repository <<<'LONG_MARGIN_SECONDS=2; stage a 0 "" "" "exec sleep 600"; stage b 0 "" "" true'
    exits_with 1 .ci/run long
    printed "^b +not run"
    printed "ci: the run exceeded its limit"
}

test_interrupt_lets_the_stage_clean_up_and_ends_the_run() {
    repository <<'TABLE'
fake a
fake b '
    test ! -e .cache/cleaned || exit 0
    trap "trap \"\" TERM; touch .cache/cleaned; exit 1" TERM
    sh -c "echo >.cache/started; exec sleep 600"'
fake c
TABLE
    mkfifo .cache/started

    # Background commands inherit an ignored SIGINT, and bash cannot trap that.
    env --default-signal=INT .ci/run long >output 2>&1 &
    local runner=$!
    read -rt 60 <>.cache/started
    kill -INT $runner

    local status=0
    wait $runner || status=$?
    [ $status = 130 ] || abort "it exited with $status"
    [ -e .cache/cleaned ] || abort "the stage did not clean up"
    ran "a b"
    printed "^b +interrupted"
    printed "^c +not run"

    exits_with 0 .ci/run long
    ran "b c"
}

test_help_and_estimates_follow_the_table() {
    repository <<<'prerequisite build 60 "A build" true; fake a; fake b "" build; fake c "" build'
    exits_with 0 .ci/run help
    printed "about 100 minutes"
    printed "about 2 hours"
    printed "^  b +20 min +Purpose of b \(needs build\)"
}

test_invalid_arguments_run_nothing() {
    repository <<<'fake a; fake b'
    exits_with 2 .ci/run long "a b"
    exits_with 2 .ci/run long ""
    exits_with 2 .ci/run long a b
    exits_with 2 .ci/run a
    ran ""
}

# The estimates fail on a need that the table does not define.
test_real_table_is_consistent() {
    exits_with 0 "$ci/run" help
    not_printed "unbound variable"

    local repeated
    repeated=$(awk '$3 == "min" && seen[$1]++' output)
    [ -z "$repeated" ] || abort "defined twice: $repeated"
}

run_tests "ci tests" "$@"
