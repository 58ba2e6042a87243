# The assertions of checks.sh, and the probes whose empty output counts as a pass. A probe must fail if it could not look.
# Needs pipefail, $work, and `on` and `within` from machines.sh.
# shellcheck shell=bash disable=SC2154,SC2016

ok() { echo "ok   $*"; }

fail() {
    echo "FAIL $*"
    touch "$work/failed"
}

# compare WHAT SEEN RIGHT STATUS
compare() {
    if [ "$4" != 0 ]; then
        fail "$1: exit status $4, with the output '$2'"
    elif [ "$2" != "$3" ]; then
        fail "$1: $2 instead of $3"
    else
        ok "$1: $2"
    fi
}

# expect WHAT "$(COMMAND)" RIGHT: the command succeeds, with this output.
#
# On entry, $? is the status of the last command substitution in the arguments. Any earlier one must show its failure in its
# output, so it needs an `expect` of its own if it should print nothing.
expect() { compare "$1" "$2" "$3" $?; }

# says WHAT RIGHT MACHINE COMMAND: like `expect`, but it may take some attempts.
says() {
    local said said_status
    attempt() {
        said_status=0
        said=$(on "$3" "$4" 2>&1 </dev/null) || said_status=$?
        [ "$said_status" = 0 ] && [ "$said" = "$2" ]
    }

    within 60 "$1" attempt "$@" || true
    compare "$1" "$said" "$2" "$said_status"
}

# refusal COMMAND…: prints the messages of a command that must fail.
refusal() { ! "$@" 2>&1; }

# count_lines PATTERN COMMAND…: unlike `grep -c`, it succeeds with 0, and prints nothing if the command fails.
count_lines() {
    local lines
    lines=$("${@:2}") || return
    grep -c -e "$1" <<<"$lines" || [ $? = 1 ]
}

# A command line that prints doctor's report, and fails if there is none. doctor exits with 1 both for a fault and for an error.
DOCTOR='report=$(skein doctor); case $? in 0) grep -q "^  ok " ;; 1) grep -q "^  FAULT " ;; *) false ;; esac <<<"$report" && echo "$report"'

faults() { on "$1" "$DOCTOR" | sed -n /FAULT/p; }

# Prints what skein has left on a machine. grep and pgrep exit with 1 if they find nothing.
traces() {
    on "$1" 'set -eo pipefail
        find /sys/fs/cgroup /run -maxdepth 1 -ignore_readdir_race \( -name skein -o -lname "/run/skein/*" \)
        ip -o link | { grep -o " sk[^:]*" || [ $? = 1 ]; }
        nft list tables | sed -n /skein/p
        pgrep -a skein || [ $? = 1 ]'
}
