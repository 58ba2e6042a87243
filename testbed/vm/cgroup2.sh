# The checks of checks.sh that run the demo and the tests on a workstation (workstation.sh), whatever cgroup version this
# machine has. The test binaries are built here.
# shellcheck shell=bash disable=SC2154,SC2016

# An emulated machine runs them about ten times slower.
WORKSTATION_SLOWDOWN=$((10 * ${SKEIN_TEST_SLOWDOWN:-1}))

# Prints a line "PACKAGE/TARGET EXECUTABLE" for each integration test and program, with paths relative to the checkout.
built_executables() {
    scripts/cargo.sh build --locked --quiet --workspace --all-targets --message-format json |
        jq -r --arg root "$PWD/" '
            select(.executable and (.target.kind == ["test"] or (.profile.test | not)))
            | "\(.manifest_path | split("/")[-2])/\(.target.name) \(.executable | ltrimstr($root))"'
}

# executable PACKAGE/TARGET
executable() {
    awk -v name="$1" '$1 == name { print $2; found = 1 } END { exit !found }' "$work/executables"
}

# workstation_step WHAT COMMAND: runs a command line in the workstation's checkout, and shows its output if it fails.
workstation_step() {
    local started=$SECONDS

    if quietly 1 "cd $(printf %q "$PWD") && $2"; then
        ok "cgroup2: $1 ($((SECONDS - started)) s)"
    else
        fail "cgroup2: $1"
    fi
}

# run_tests PACKAGE/TARGET [FILTER]: fails also if no test matches.
run_tests() {
    local command
    command="SKEIN_TEST_SLOWDOWN=$WORKSTATION_SLOWDOWN $(executable "$1") --test-threads 1 ${2:-}"

    workstation_step "$1${2:+ $2}" "set -o pipefail; $command 2>&1 | tee /tmp/tests && grep -q '^test result: ok. [1-9]' /tmp/tests"
}

# test_workstation PACKAGE/TARGET…: starts a workstation that has these executables and the demo's images.
test_workstation() {
    local files=()
    local name

    [ $# = 0 ] || built_executables >"$work/executables"
    for name in "$@"; do
        files+=("$(executable "$name")")
    done
    # The machine has no mirror to build the demo's images from.
    SKEIN_CACHE=$PWD/.cache "$work/tool/skein-testbed" images >"$work/images"
    mapfile -t -O ${#files[@]} files < <(xargs -d '\n' realpath --relative-to . <"$work/images")
    workstation "${files[@]}"

    expect "cgroup2: the system" \
        "$(on 1 'echo $(stat -fc %T /sys/fs/cgroup) $(cat /proc/1/comm) $(aa-enabled)')" "cgroup2fs systemd Yes"
}

expect_no_cgroups() {
    expect "cgroup2: cgroups that the tests left" "$(on 1 'find /sys/fs/cgroup -ignore_readdir_race -path "*/skein*" -type d')" ""
}

run_demo() {
    quietly 1 systemctl start docker
    workstation_step "the demo, as a user under sudo and beside Docker" \
        "runuser -u $WORKSTATION_USER -- sudo make demo ARGS=--once SKEIN_BIN=target/debug/skein SKEIN_TEST_SLOWDOWN=$WORKSTATION_SLOWDOWN"
    sed 's/^/     /' "$work/said"
}

check_demo() {
    test_workstation
    run_demo
    expect_no_cgroups
}

check_cgroup2() {
    local names name

    test_workstation testbed/cluster
    run_demo

    mapfile -t names < <(sed '/^#/d' testbed/uml/cluster-tests.txt)
    for name in "${names[@]}"; do
        run_tests testbed/cluster "$name"
    done
    expect_no_cgroups
}

check_cgroup2-runtime() {
    local suites=(runtime/kernel images/kernel testbed/hosts)
    local name

    test_workstation "${suites[@]}" runtime/runtime-host
    for name in "${suites[@]}"; do
        run_tests "$name" '--skip _needs_cgroup_v1'
    done
    expect_no_cgroups
}

check_cgroup2-netfabric() {
    test_workstation netfabric/kernel
    run_tests netfabric/kernel '--skip _needs_cgroup_v1'

    # This kernel has WireGuard.
    run_tests netfabric/kernel '--ignored encryption'
    expect_no_cgroups
}
