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
# The tests' repositories are independent of the user's settings, of a git hook that runs this, and of a stage that does.
slowdown=${SKEIN_TEST_SLOWDOWN:-1}
unset "${!GIT_@}" "${!SKEIN_@}" SUDO_UID TESTBED_BIN ARGS TARGET CI CARGO_INCREMENTAL
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1

commit() {
    git add --all
    git -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty --message change
    head=$(git rev-parse --short=12 HEAD)
}

# release VERSION: raises the version.
release() {
    echo "version = \"$1\"" >Cargo.toml
    printf '%s\n' "| [$1](page) |" "$(cat CHANGELOG.md 2>/dev/null)" >CHANGELOG.new
    mv CHANGELOG.new CHANGELOG.md
}

# Creates a repository with the table on standard input. `fake NAME [COMMAND [NEEDS]]` adds a stage of 20 minutes that logs its start,
# and depends on the directory src/NAME.
repository() {
    mkdir -p .ci .cache src/{a,b,c}
    cp "$ci"/{run,table.sh,evidence.sh,execution.sh} .ci
    printf '%s\n' .cache output >.gitignore
    touch src/{a,b,c}/file
    release 0.1.0

    echo 'for name in a b c; do inputs "$name" "src/$name"; done' >.ci/inputs.sh
    cat >.ci/table
    cat - .ci/table >.ci/stages.sh <<'TABLE'
DEFAULT_STAGES=(a b)
PIECE_MINUTES=25
LIMIT_SECONDS=600
LONG_MARGIN_SECONDS=600
before_default_stages() { true; }
after_default_stages() { touch .cache/saved; }
fake() { stage "$1" 20 "${3:-}" "$1" "Purpose of $1" "echo $1 >>.cache/ran; ${2:-}"; }
unrecorded() { stage "$1" 20 "" "" "Purpose of $1" "echo $1 >>.cache/ran; ${2:-}"; }
TABLE

    git init --quiet
    commit
}

# change NAME: commits a change to that stage's inputs.
change() {
    echo change >>"src/$1/file"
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

# status_is PATTERN
status_is() {
    exits_with 0 .ci/run status
    printed "$1"
}

nothing_is_recorded() { [ ! -e .ci/evidence.tsv ] || abort "it has recorded: $(<.ci/evidence.tsv)"; }

test_an_exclusion_removes_only_the_files_that_it_matches() {
    repository <<<'fake a'
    echo "inputs a src/a ':!*.md'" >.ci/inputs.sh
    touch src/a/notes.md
    commit
    exits_with 0 .ci/run long a

    echo change >>src/a/notes.md
    commit
    status_is '^a +holds'

    change a
    status_is '^a +stale'
}

test_default_run_stops_at_a_failure_never_resumes_and_records_nothing() {
    repository <<<'unrecorded a "test ! -e .cache/broken"; unrecorded b; fake c'
    exits_with 0 .ci/run
    exits_with 0 .ci/run
    ran "a b a b"
    rm .cache/saved

    touch .cache/broken
    exits_with 1 .ci/run
    ran a
    printed "ci: a failed"
    nothing_is_recorded
    [ ! -e .cache/saved ] || abort "a failed run has saved its build"
}

test_default_run_prints_stale_and_failed_stages_and_passes() {
    repository <<<'DEFAULT_STAGES=(a); unrecorded a; fake b false; fake c'
    exits_with 1 .ci/run long b

    exits_with 0 .ci/run
    printed "^standing: 0 of 2 stages hold; .* 40 minutes: b c$"
}

test_only_ci_changes_the_build_profile() {
    repository <<<'unrecorded a "echo incremental=\${CARGO_INCREMENTAL:-default}"; unrecorded b'
    exits_with 0 .ci/run
    printed "^incremental=default$"

    CI=true exits_with 0 .ci/run
    printed "^incremental=0$"
}

test_long_run_continues_after_a_failure_and_resumes() {
    repository <<<'fake a; fake b "test -s src/b/file; echo reached"; fake c'
    exits_with 1 .ci/run long
    ran "a b c"
    printed "^b +failed$"
    printed "^standing: 2 of 3 stages hold"
    not_printed reached

    change b
    exits_with 0 .ci/run long
    ran b
    printed "^reached$"

    exits_with 0 .ci/run long
    ran ""
    printed "^standing: 3 of 3 stages hold$"

    exits_with 0 .ci/run long --all
    exits_with 0 .ci/run long b
    ran "a b c b"
}

test_pass_survives_other_commits_and_a_clone() {
    repository <<<'fake a; fake b'
    exits_with 0 .ci/run long
    local passed_at=$head
    change b

    git clone --quiet . .cache/clone
    cd .cache/clone
    status_is "^a +holds +passed at $passed_at "
    printed "^b +stale +its inputs have changed"
}

test_edit_new_file_deletion_or_other_command_makes_a_stage_stale() {
    repository <<<'fake a'
    exits_with 0 .ci/run long
    commit

    local edit
    for edit in 'echo edit >src/a/file' 'touch src/a/new' 'rm src/a/file' 'sed -i "s/^fake a$/fake a true/" .ci/stages.sh'; do
        status_is "^a +holds"
        eval "$edit"
        status_is "^a +stale"

        git checkout --quiet .
        git clean --quiet --force
    done
}

test_pass_lasts_for_two_releases() {
    repository <<<'fake a'
    exits_with 0 .ci/run long

    release 0.2.0
    status_is "^a +holds"
    release 0.3.0
    status_is "^a +stale +it last passed for 0.1.0$"
}

test_dirty_tree_records_nothing() {
    repository <<<'fake a; group gate a'
    touch untracked

    exits_with 0 .ci/run long
    printed "^a +passed; not recorded, because the working tree differs"
    exits_with 2 .ci/run gate 60
    exits_with 2 .ci/run stale 60
    ran a
    nothing_is_recorded
}

test_edit_during_a_run_records_nothing_even_if_it_is_undone() {
    repository <<<'fake a "touch edited"; fake b "rm edited"; fake c'
    exits_with 0 .ci/run long
    ran "a b c"
    nothing_is_recorded
}

test_other_binary_or_part_of_a_stage_records_nothing() {
    repository <<<'fake a'
    SKEIN_BIN=/bin/true exits_with 0 .ci/run long
    printed "not recorded, because SKEIN_BIN is set"
    ARGS=one exits_with 0 .ci/run long
    nothing_is_recorded

    SKEIN_TEST_SLOWDOWN=3 exits_with 0 .ci/run long
    status_is "^a +holds .*slowdown: 3$"
}

test_checkout_without_history_never_resumes() {
    repository <<<'fake a'
    exits_with 0 .ci/run long
    rm -rf .git

    exits_with 0 .ci/run long
    printed "not recorded, because this is not a Git repository"
    ran "a a"
    status_is "^a +stale +this is not a Git repository"
}

test_failure_revokes_a_pass_and_a_repeat_does_not_restore_it() {
    repository <<<'fake a "test ! -e .cache/broken"'
    exits_with 0 .ci/run long
    touch .cache/broken
    exits_with 1 .ci/run long a
    status_is "^a +failed +it failed at $head, with the seed [0-9]+$"
    rm .cache/broken

    for _ in 1 2; do
        exits_with 0 .ci/run long a
        printed "^a +passed; it does not hold"
        status_is "^a +failed +it failed, and then passed"
    done

    ran "a a a a"
    exits_with 1 .ci/run stale 60
    ran ""

    change a
    exits_with 0 .ci/run stale 60
    status_is "^a +holds"
}

test_failure_of_the_harness_is_repeated_with_its_reason() {
    repository <<<'fake a "test ! -e .cache/broken"; fake b; group both a b'
    exits_with 2 .ci/run long a --harness-failure "nothing has failed"

    touch .cache/broken
    exits_with 1 .ci/run long both
    rm .cache/broken

    exits_with 2 .ci/run long both --harness-failure " "
    exits_with 0 .ci/run long both --harness-failure $'the mirror\twas\ndown'
    ran "a b a"
    status_is "^a +holds .*after a failure of the harness: the mirror was down$"
}

test_known_failure_is_recorded_with_its_cause_also_for_a_prerequisite() {
    repository <<<'prerequisite build 1 "" false; fake a "" build; fake b false; fake c; group both a b'
    exits_with 2 .ci/run long both --known-failure "no compiler"
    exits_with 2 .ci/run long a --known-failure " "
    exits_with 1 .ci/run long a
    nothing_is_recorded

    exits_with 1 .ci/run long a --known-failure "no compiler"
    exits_with 1 .ci/run long b --known-failure "too slow"
    exits_with 0 .ci/run long c --known-failure "too slow"

    ran "b c"
    status_is "^a +failed .*; cause: no compiler$"
    status_is "^b +failed .*; cause: too slow$"
    status_is "^c +holds .* s$"
}

test_evidence_has_one_line_for_each_stage_in_the_tables_order() {
    repository <<<'fake a; fake b'
    exits_with 0 .ci/run long b
    printf 'removed\tpassed\n' >>.ci/evidence.tsv
    exits_with 0 .ci/run long a
    change b
    exits_with 0 .ci/run long b

    [ "$(cut -f 1 .ci/evidence.tsv | xargs)" = "stage a b" ] || abort "the lines are: $(<.ci/evidence.tsv)"
    [ "$(awk -F '\t' '{ print NF }' .ci/evidence.tsv | uniq)" = 11 ] || abort "the columns are: $(<.ci/evidence.tsv)"
}

test_gate_runs_what_fits_and_continues_later() {
    repository <<<'prerequisite build 15 "" "touch .cache/built" "test -e .cache/built"; fake c; fake a "" build; fake b; group gate a b'
    exits_with 3 .ci/run gate 19
    ran ""

    exits_with 3 .ci/run gate 30
    ran b
    printed "^a +does not fit: it takes about 20 minutes, and 15 to build what it needs$"

    touch .cache/built
    exits_with 0 .ci/run gate 30
    ran a
    printed "^gate: 2 of 2 stages hold$"

    change a
    exits_with 0 .ci/run stale
    ran "a c"
}

test_time_that_has_passed_counts_against_the_budget() {
    # Every command then seems to take eleven minutes.
    repository <<<'fake a; fake b; drain_group() { SECONDS=$((SECONDS + 660)); }'
    exits_with 3 .ci/run stale 30
    ran a
}

test_prerequisite_is_built_once_and_sets_the_binary() {
    repository <<<'prerequisite build 1 "" "echo build >>.cache/ran; echo >.cache/skein" false "export SKEIN_BIN=.cache/skein"
        fake a "test -z \${SKEIN_BIN:-}"; fake b "test -f \$SKEIN_BIN" build; fake c "" build'
    exits_with 0 .ci/run long
    ran "a build b c"

    local checksum
    checksum=$(sha256sum <.cache/skein | cut -c -12)
    [ "$(cut -f 10 .ci/evidence.tsv | xargs)" = "binary - $checksum $checksum" ] || abort "the lines are: $(<.ci/evidence.tsv)"

    exits_with 0 .ci/run long c
    ran "build c"
}

test_failed_prerequisite_blocks_only_the_stages_that_need_it() {
    repository <<<'prerequisite build 1 "" "echo build >>.cache/ran; false"; fake a "" build; fake b "" build; fake c'
    exits_with 1 .ci/run long
    ran "build c"
    printed "^b +blocked"
    status_is "^b +stale +never run"
}

test_skipped_checks_are_recorded() {
    repository <<<'fake a "echo SKIPPED: advisories; echo SKIPPED: cgroup v1"'
    exits_with 0 .ci/run long
    printed "^a +passed; skipped: advisories; cgroup v1$"

    status_is "^a +holds .*skipped: advisories; cgroup v1$"
}

test_stage_that_hangs_is_stopped() {
    repository <<<"LIMIT_SECONDS=$((5 * slowdown)); fake a 'exec sleep 600'; fake b"
    exits_with 1 .ci/run long
    ran "a b"
    printed "^a +timeout"
    printed "ci: a exceeded the time limit"
    status_is "^a +failed +it timed out"
}

test_run_ends_at_its_limit() {
    repository <<<'LONG_MARGIN_SECONDS=2; stage a 0 "" a "" "exec sleep 600"; stage b 0 "" b "" true'
    exits_with 1 .ci/run long
    printed "ci: the run exceeded its limit"
    status_is "^b +stale +never run"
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

    exits_with 0 .ci/run long
    ran "b c"
    printed "3 of 3 stages hold"
}

test_help_and_estimates_follow_the_table() {
    repository <<<'prerequisite build 60 "A build" true; fake a; fake b "" build; fake c "" build; group pair b c'
    exits_with 0 .ci/run help
    printed "about 100 minutes"
    printed "about 2 hours"
    printed "^  b +20 min +Purpose of b \(needs build\)"
    printed "^  pair +b c$"
}

test_invalid_arguments_run_nothing() {
    repository <<<'fake a; fake b; group gate a'
    local arguments
    for arguments in 'long "a b"' 'long ""' 'long @' 'long a b' 'long a --other reason' a 'gate 0' 'gate 1h' 'gate ""' 'stale -5' 'stale 5 5'; do
        eval "exits_with 2 .ci/run $arguments"
    done
    ran ""

    exits_with 2 .ci/run a
    printed "use '.ci/run long a'"
}

# The estimates fail on a need that the table does not define. testbed/tidy checks the rest.
test_real_table_is_consistent() {
    exits_with 0 "$ci/run" help
    not_printed "unbound variable"

    "$ci/run" table >output
    local repeated
    repeated=$(awk '$1 != "inputs" && seen[$2]++' output)
    [ -z "$repeated" ] || abort "defined twice: $repeated"
}

test_names_of_earlier_releases_are_defined() {
    "$ci/run" table >output

    local name
    for name in lint test parity{,-docker} clients console client upgrade-{1b41fc6,ab0409d,469c8bf,d64dd23} postgres nginx programs sabotage waits \
        chaos{,-cluster,-overload,-addresses} clustered soak seeds{,-cluster,-cluster-large,-replicated} fuzz-{1,2,guided} rpm cgroup2-{1..8} \
        vm-upgrade{,-data,-features,-previous} vm-{package,cluster,nfs,encryption,debian13,selinux,arm64,hosts,reboots,cgroup2,cgroup2-kernel} \
        vm-replicated{,-13,-kernels,-health,-checks,-commands,-backups,-stack,-broker,-systemd,-rest}; do
        printed "^(stage|group)"$'\t'"$name"$'\t'
    done
}

run_tests "ci tests" "$@"
