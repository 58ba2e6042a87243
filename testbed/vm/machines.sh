# Shorthands for checks.sh, which sources this file: three machines without skein, run by the packaged
# `skein-testbed --driver qemu`. Needs $work, a temporary directory, and $PATIENCE.
# shellcheck shell=bash disable=SC2154

mkdir "$work/tool"
tar -xzf target/dist/skein_*.tar.gz -C "$work/tool" --strip-components=1 --wildcards '*/skein-testbed'
testbed() { SKEIN_CACHE=${machine_cache:-$PWD/.cache} "$work/tool/skein-testbed" "$1" --directory "$work/machines" "${@:2}"; }

address() { echo "10.77.0.1$1"; }
is_on() { [ "$(testbed status -o json | jq -r ".nodes[$1 - 1].state")" != down ]; }

# Runs a command line on a machine, as root.
on() { testbed shell "host$1" bash -c "${*:2}"; }
# Copies a file to a machine.
give() { on "$1" "cat >${2##*/}" <"$2"; }

# Returns when the machine answers. Its disk is as it was.
power_on() { is_on "$1" || testbed start "host$1" >/dev/null; }
power_on_all() { testbed start >/dev/null; }
pull_the_plug() { ! is_on "$1" || testbed kill "host$1" >/dev/null; }
# Replaces all machines by new ones, powered off. The argument lists their systems.
forget_all() { testbed down >/dev/null && testbed up --driver qemu --bare --nodes "${machine_count:-3}" ${1:+--system "$1"} >/dev/null; }

# in_parallel FUNCTION MACHINE…: calls the function for all of these machines at once. Fails if any call fails.
in_parallel() {
    local calls=()
    local status=0
    local n call

    for n in "${@:2}"; do
        output_file=$work/said.$n "$1" "$n" &
        calls+=($!)
    done

    for call in "${calls[@]}"; do
        wait "$call" || status=1
    done
    return $status
}

# Copies the journal of each running machine into a directory.
save_journals() {
    local n
    mkdir -p "$1"
    for n in 1 2 3; do on $n journalctl --no-pager -o short-precise &>"$1/host$n.log" </dev/null; done
    echo "     the machines' journals are in $1"
}

# Tries until it succeeds, for so many seconds.
within() {
    local end=$((SECONDS + $1 * PATIENCE)) what=$2; shift 2
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "     not in time: $what" >&2; return 1; }
        sleep 0.3
    done
}
