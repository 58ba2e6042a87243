# The functions with which .ci/inputs.sh and .ci/stages.sh define the stages, and the queries of that table, for .ci/run.
# shellcheck shell=bash disable=SC2034

stages=()
prerequisites=()
groups=()
declare -A minutes_of=() needs_of=() inputs_of=() purpose_of=() command_of=()
declare -A readiness_of=() environment_of=() members_of=() paths_of=()

# inputs NAME PATH...
inputs() { paths_of[$1]=${*:2}; }

# stage NAME MINUTES NEEDS INPUTS PURPOSE COMMAND
stage() {
    stages+=("$1")
    minutes_of[$1]=$2
    needs_of[$1]=$3
    inputs_of[$1]=$4
    purpose_of[$1]=$5
    command_of[$1]=$6
}

# prerequisite NAME MINUTES PURPOSE COMMAND [READINESS [ENVIRONMENT]]
prerequisite() {
    prerequisites+=("$1")
    minutes_of[$1]=$2
    needs_of[$1]=
    purpose_of[$1]=$3
    command_of[$1]=$4
    readiness_of[$1]=${5:-false}
    environment_of[$1]=${6:-}
}

# group NAME MEMBER...
group() {
    groups+=("$1")
    members_of[$1]=$(stages_of "${@:2}" | xargs)
}

# add_inputs INPUTS GROUP
add_inputs() {
    local name
    for name in ${members_of[$2]}; do inputs_of[$name]+=" $1"; done
}

is_stage() { [ -n "$1" ] && [ -n "${inputs_of[$1]+defined}" ]; }
is_group() { [ -n "$1" ] && [ -n "${members_of[$1]+defined}" ]; }

# Whether a stage's results are committed.
has_evidence() { [ -n "${inputs_of[$1]}" ]; }

is_in_gate() { [[ " ${members_of[gate]:-} " = *" $1 "* ]]; }

# Prints the stages that these stages and groups stand for, one per line.
stages_of() {
    local name
    for name in "$@"; do
        if is_group "$name"; then tr ' ' '\n' <<<"${members_of[$name]}"; else echo "$name"; fi
    done
}

# Prints the estimated minutes of these stages and of all their prerequisites.
estimate() {
    local name step
    local total=0
    local -A is_counted=()

    for name in "$@"; do
        for step in ${needs_of[$name]} "$name"; do
            [ -n "${is_counted[$step]:-}" ] || total=$((total + ${minutes_of[$step]}))
            is_counted[$step]=yes
        done
    done

    echo "$total"
}

# Prints the estimated minutes of these stages alone.
own_minutes() {
    local name
    local total=0

    for name in "$@"; do total=$((total + ${minutes_of[$name]})); done
    echo "$total"
}

print_table() {
    local name
    for name in "$@"; do
        printf '  %-25s %3d min  %s%s\n' "$name" "${minutes_of[$name]}" "${purpose_of[$name]}" "${needs_of[$name]:+ (needs ${needs_of[$name]})}"
    done
}

print_groups() {
    local name
    for name in "${groups[@]}"; do printf '  %-25s %s\n' "$name" "${members_of[$name]}"; done
}

# Prints the whole table for programs. Each line has a kind, a name, minutes and a list, separated by tabs.
print_definitions() {
    local name
    for name in "${stages[@]}"; do printf 'stage\t%s\t%s\t%s\n' "$name" "${minutes_of[$name]}" "${inputs_of[$name]}"; done
    for name in "${groups[@]}"; do printf 'group\t%s\t\t%s\n' "$name" "${members_of[$name]}"; done
    for name in "${!paths_of[@]}"; do printf 'inputs\t%s\t\t%s\n' "$name" "${paths_of[$name]}"; done | sort
}
