# Reads and writes the committed results of the stages, for .ci/run. docs/internals/stages.md has the rules and the columns.
# shellcheck shell=bash disable=SC2154,SC2034

EVIDENCE=.ci/evidence.tsv
EVIDENCE_COLUMNS=(stage result inputs commit version date seconds seed kernel binary notes)

# Without the option, git would replace the index, perhaps as root.
read_git() { git --no-optional-locks -c core.quotePath=false "$@"; }

# Prints the commit that is checked out, or nothing outside a repository.
current_commit() { [ ! -e .git ] || read_git rev-parse --short=12 HEAD 2>/dev/null || true; }

# is_tree_at COMMIT: whether all files but the evidence are those of this commit.
is_tree_at() {
    [ -n "$1" ] &&
        read_git diff --quiet "$1" -- . ":!$EVIDENCE" &&
        [ -z "$(read_git ls-files --others --exclude-standard -- . ":!$EVIDENCE" ":!$EVIDENCE.new")" ]
}

# Prints the files that these paths select, with hashes of their contents in the working tree.
list_contents() {
    local file

    # If all paths begin alike, git misapplies the exclusions and can list nothing. `.git` prevents that, and matches no file.
    local paths=(.git "$@")

    read_git ls-files --stage -- "${paths[@]}"
    read_git ls-files --modified --others --exclude-standard -- "${paths[@]}" | while read -r file; do
        if [ -f "$file" ]; then sha256sum "$file"; else echo "deleted $file"; fi
    done
}

declare -A hash_of_inputs=()

# Hashes each set of inputs once. Outside a repository, the hashes match nothing.
hash_inputs() {
    local name paths

    for name in "${!paths_of[@]}"; do
        read -ra paths <<<"${paths_of[$name]}"
        if [ -n "$commit" ]; then
            hash_of_inputs[$name]=$(list_contents "${paths[@]}" | sha256sum)
        else
            hash_of_inputs[$name]=unknown-$$-$RANDOM
        fi
    done
}

# hash_of TEXT INPUTS...
hash_of() {
    local name
    local text=$1

    for name in "${@:2}"; do text+=$'\n'${hash_of_inputs[$name]}; done
    sha256sum <<<"$text" | cut -c -16
}

stage_hash() {
    # shellcheck disable=SC2086
    hash_of "${command_of[$1]}" ${inputs_of[$1]}
}

current_version() { sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml; }

# A pass lasts for the release in which it was recorded, and for the next one.
previous_version() {
    sed -n 's/^| \[\([0-9.]*\)\](.*/\1/p' CHANGELOG.md | awk -v current="$(current_version)" '$0 != current && !found++'
}

# Sets `entry` to a stage's line, by column. It is empty if there is none.
read_entry() {
    local fields index
    declare -gA entry=()

    [ -f $EVIDENCE ] || return 0
    IFS=$'\t' read -ra fields < <(awk -F '\t' -v stage="$1" '$1 == stage && NR > 1' $EVIDENCE) || return 0
    for index in "${!EVIDENCE_COLUMNS[@]}"; do entry[${EVIDENCE_COLUMNS[index]}]=${fields[index]:--}; done
}

# Sets `entry`, and `state` to holds, failed or stale. `reason` says why.
judge() {
    read_entry "$1"

    state=stale
    if [ ${#entry[@]} = 0 ]; then
        reason="never run"
    elif [ -z "$commit" ]; then
        reason="this is not a Git repository, so its inputs cannot be compared"
    elif [ "${entry[inputs]}" != "$(stage_hash "$1")" ]; then
        reason="its inputs have changed since it ${entry[result]/timeout/timed out} at ${entry[commit]}"
        if [ "${entry[result]}" = flaky ]; then reason="its inputs have changed since it failed"; fi
    elif [ "${entry[result]}" = flaky ]; then
        state=failed
        reason="it failed, and then passed at ${entry[commit]} without a change"
    elif [ "${entry[result]}" != passed ]; then
        state=failed
        reason="it ${entry[result]/timeout/timed out} at ${entry[commit]}, with the seed ${entry[seed]}"
        if [ "${entry[notes]}" != - ]; then reason+="; ${entry[notes]}"; fi
    elif [[ " $valid_versions " != *" ${entry[version]} "* ]]; then
        reason="it last passed for ${entry[version]}"
    else
        state=holds
        reason="passed at ${entry[commit]} in ${entry[seconds]} s"
        if [ "${entry[notes]}" != - ]; then reason+="; ${entry[notes]}"; fi
    fi
}

# record STAGE RESULT SECONDS SEED BINARY NOTES: replaces the stage's line, and drops those of stages that no longer exist.
record() {
    local fields=("$1" "$2" "$(stage_hash "$1")" "$commit" "$(current_version)" "$(date -u +%F)" "$3" "$4" "$(uname -r)" "${5:--}" "${6:--}")
    local name

    # Runs of different stages may end at the same time.
    {
        flock 9

        {
            print_line "${EVIDENCE_COLUMNS[@]}"
            for name in "${stages[@]}"; do
                if [ "$name" = "$1" ]; then
                    print_line "${fields[@]}"
                elif [ -f $EVIDENCE ]; then
                    awk -F '\t' -v stage="$name" '$1 == stage && NR > 1' $EVIDENCE
                fi
            done
        } >$EVIDENCE.new

        if [ "$EUID" = 0 ]; then chown --reference=.ci $EVIDENCE.new; fi
        mv -f $EVIDENCE.new $EVIDENCE
    } 9<.ci
}

print_line() {
    local IFS=$'\t'
    echo "${*//[[:cntrl:]]/ }"
}

# print_status [--brief]: every stage's state, or only the names of those that do not hold.
print_status() {
    local name part
    local -A total=() holding=() open=()

    echo "--- evidence"
    for name in "${stages[@]}"; do
        has_evidence "$name" || continue

        judge "$name"
        [ $# -gt 0 ] || printf '%-25s %-7s %s\n' "$name" "$state" "$reason"

        if is_in_gate "$name"; then part=gate; else part=standing; fi
        total[$part]=$((${total[$part]:-0} + 1))
        if [ $state = holds ]; then holding[$part]=$((${holding[$part]:-0} + 1)); else open[$part]+=" $name"; fi
    done

    for part in gate standing; do
        [ -n "${total[$part]:-}" ] || continue

        printf '%s: %d of %d stages hold' $part "${holding[$part]:-0}" "${total[$part]}"
        # shellcheck disable=SC2086
        if [ -n "${open[$part]:-}" ]; then printf '; the others take about %d minutes:%s' "$(own_minutes ${open[$part]})" "${open[$part]}"; fi
        echo
    done
}
