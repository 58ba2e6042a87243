# Runs the commands of stages and prerequisites, for .ci/run.
# shellcheck shell=bash disable=SC2154,SC2034

STATE_DIRECTORY=.cache/ci
# How long a stage may clean up before it is killed.
GRACE_SECONDS=15

times=()
logs=()
problems=()
declare -A result_of_need=()
signal_status=

# Waits for a stage's process group to end, and kills it if it does not, so that it cannot disturb the next stage.
drain_group() {
    local deadline=$((SECONDS + GRACE_SECONDS))

    while kill -0 -- "-$1" 2>/dev/null; do
        if [ $SECONDS -ge $deadline ]; then
            kill -KILL -- "-$1" 2>/dev/null || true
            return
        fi
        sleep 0.1
    done
}

# Prints the commands that export what a stage gets from its prerequisites.
environment_for() {
    local need
    for need in ${needs_of[$1]}; do echo "${environment_of[$need]}"; done
}

# execute NAME DEADLINE: runs the command of a stage or prerequisite, and sets `result`, `seconds` and `seed`.
execute() {
    local name=$1
    local deadline=$2
    local log=$STATE_DIRECTORY/$name.log
    local started=$SECONDS
    local status=0
    local command_pid printer_pid

    echo "--- $name"
    logs+=("$log")
    : >"$log"
    seed=$((RANDOM * 32768 + RANDOM))
    seconds=0
    if [ "$started" -ge "$deadline" ]; then
        result=blocked
        return
    fi

    # Job control gives it a process group, and keeps bash from ignoring SIGINT in it. A pipe instead of the log would
    # stay open for as long as any process that the command leaves behind.
    set -m
    seed=$seed timeout -k "$GRACE_SECONDS" $((deadline - started)) \
        bash -euo pipefail -c "$(environment_for "$name")"$'\n'"${command_of[$name]}" </dev/null >>"$log" 2>&1 &
    command_pid=$!
    set +m

    tail --lines +1 --follow --sleep-interval 0.05 --pid "$command_pid" "$log" &
    printer_pid=$!

    # A signal makes `wait` return at once.
    [ -n "$signal_status" ] || wait "$command_pid" || status=$?

    if [ -n "$signal_status" ]; then kill -TERM -- "-$command_pid" 2>/dev/null || true; fi
    drain_group "$command_pid"
    wait "$printer_pid" || true

    if [ -n "$signal_status" ]; then
        result=interrupted
    elif [ $status = 0 ]; then
        result=passed
    elif [ $SECONDS -ge "$deadline" ]; then
        result=timeout
    else
        result=failed
    fi

    seconds=$((SECONDS - started))
    times+=("$(printf '%-25s %5d s' "$name" $seconds)")
}

# build_needs STAGE: sets `result` to passed if the stage can run.
build_needs() {
    local need

    result=passed
    for need in ${needs_of[$1]}; do
        if [ -z "${result_of_need[$need]:-}" ]; then
            execute "$need" "$(deadline_of "$need")"
            result_of_need[$need]=$result
        fi

        if [ "${result_of_need[$need]}" != passed ]; then
            [ "$result" = interrupted ] || result=blocked
            problems+=("$1 did not run, because $need did not succeed: see $STATE_DIRECTORY/$need.log")
            return
        fi
    done
}

# Machines differ threefold in speed, so a long stage may exceed the common limit.
deadline_of() {
    local limit=$((${minutes_of[$1]} > PIECE_MINUTES ? 180 * ${minutes_of[$1]} : LIMIT_SECONDS))
    echo $((SECONDS + limit < run_deadline ? SECONDS + limit : run_deadline))
}

# Prints the estimated minutes of a stage and of the prerequisites that are not there yet.
remaining_minutes() {
    local need
    local total=${minutes_of[$1]}

    for need in ${needs_of[$1]}; do
        if [ -z "${result_of_need[$need]:-}" ] && ! (eval "${readiness_of[$need]}") &>/dev/null; then
            total=$((total + ${minutes_of[$need]}))
        fi
    done

    echo "$total"
}

# The ten slowest tests. awk reads to the end, because closing the pipe early would fail the script.
print_slowest_tests() {
    sed -n 's/^ *\(PASS\|FAIL\|SLOW\|TIMEOUT\) \[ *>\{0,1\} *\([0-9.]*\)s\][^(]*([^)]*) *\(.*\)/\2 s  \3/p' "${logs[@]}" |
        sort -rn | awk '!seen[$3 $4]++ && n++ < 10'
}

# print_times ESTIMATED_SECONDS
print_times() {
    echo "--- times"
    printf '%s\n' "${times[@]}"
    printf '%-25s %5d s of %d s\n' total $SECONDS "$1"
    [ $SECONDS -le "$1" ] || echo "ci: slower than estimated: see the times above, and whether this machine is slow"
    print_slowest_tests

    # The closing lines of the last builds and tests.
    sed -n '/^cargo build took/p; /^setup: ready/p; /^ *Finished `/p; /^ *Summary \[/p; /^ *\(FAIL\|TIMEOUT\|SIG[A-Z]*\) \[/p' "${logs[-1]}"
}
