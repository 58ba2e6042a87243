#!/usr/bin/env bash
# Tests assertions.sh, with stubs instead of a virtual machine: testbed/vm/assertions-test.sh [TEST]...
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/testing.sh
. testbed/vm/assertions.sh

work=.
on() { PATH=$PWD:$PATH bash -c "${*:2}"; }
within() { "${@:3}"; }

# stub PROGRAM SCRIPT: installs a program on the machine.
stub() {
    printf '#!/bin/sh\n%s\n' "$2" >"$1"
    chmod +x "$1"
}

# The verdict of the last assertion.
has_passed() { [ ! -e failed ] || abort "the assertion failed"; }
has_failed() { rm failed || abort "the assertion passed"; }

test_expect_checks_output_and_status() {
    expect both "$(on 1 echo right)" right
    has_passed

    expect output "$(on 1 echo wrong)" right
    has_failed
    expect status "$(echo right && false)" right
    has_failed
    expect pipeline "$(false | cat)" ""
    has_failed
}

test_unreachable_machine_fails_every_probe() {
    on() { return 255; }

    expect faults "$(faults 1)" ""
    has_failed
    expect traces "$(traces 1)" ""
    has_failed
    expect count "$(count_lines skein on 1 ls) $(true)" "0 "
    has_failed
    says leftovers "" 1 ls
    has_failed
}

test_faults_needs_a_report() {
    stub skein 'echo "  ok    cgroups"'
    expect healthy "$(faults 1)" ""
    stub skein 'echo "  FAULT ports"; exit 1'
    expect faulty "$(faults 1)" "  FAULT ports"
    has_passed

    local script
    for script in 'exit 0' 'exit 1' 'echo "  ok    cgroups"; exit 134'; do
        stub skein "$script"
        expect "$script" "$(faults 1)" ""
        has_failed
    done
}

test_traces_needs_every_program() {
    local program
    for program in find ip nft; do stub $program true; done
    stub pgrep 'exit 1'
    expect clean "$(traces 1)" ""
    has_passed

    for program in find ip nft pgrep; do
        stub $program 'exit 127'
        expect "without $program" "$(traces 1)" ""
        has_failed
        stub $program true
    done
}

test_count_lines_counts_none() {
    expect none "$(count_lines skein echo other)" 0
    expect one "$(count_lines skein echo skein)" 1
    has_passed
}

test_refusal_needs_a_failure() {
    expect refused "$(refusal on 1 'echo no >&2; false')" no
    has_passed

    expect accepted "$(refusal on 1 'echo no')" no
    has_failed
}

run_tests "vm assertion tests" "$@"
