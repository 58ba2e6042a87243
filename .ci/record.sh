# The record of the stages' results in this checkout, for .ci/run. Each line is "STAGE REVISION RESULT SECONDS [SKIPPED CHECKS]",
# and the newest is last. It holds at most two lines for each stage of the table: its last result, and its last pass at a commit.
# shellcheck shell=bash disable=SC2154

RECORD=$STATE_DIRECTORY/results

# Prints the commit that is checked out, followed by "-dirty" if any file differs from it.
current_revision() {
    local commit changes
    # Without the option, git would replace the index, perhaps as root.
    if commit=$(git rev-parse --short=12 HEAD) && changes=$(git --no-optional-locks status --porcelain --untracked-files=normal); then
        echo "$commit${changes:+-dirty}"
    else
        echo unknown-dirty
    fi 2>/dev/null
}

# entries_of STAGE
entries_of() { [ ! -f "$RECORD" ] || awk -v stage="$1" '$1 == stage' "$RECORD"; }

# Selects the last entry of standard input that is a pass with a clean tree.
last_pass() { awk '$3 == "passed" && $2 !~ /-dirty$/' | tail -n 1; }

# has_passed STAGE: whether it has passed at the revision of this run.
has_passed() { [[ $(entries_of "$1" | last_pass) = "$1 $revision "* ]]; }

# record STAGE REVISION RESULT SECONDS [SKIPPED CHECKS]
record() {
    local name

    # Runs of different stages may end at the same time.
    {
        flock 9

        for name in "${stages[@]}"; do
            if [ "$name" != "$1" ]; then entries_of "$name"; fi
        done >"$RECORD.new"

        # A result replaces an earlier one of its revision, so that a failure revokes a pass.
        if [ -z "$(last_pass <<<"$*")" ]; then
            entries_of "$1" | awk -v revision="$2" '$2 "" != revision' | last_pass >>"$RECORD.new"
        fi

        echo "$*" >>"$RECORD.new"
        mv -f "$RECORD.new" "$RECORD"
    } 9<"$STATE_DIRECTORY"
}

# print_results STAGE...
print_results() {
    local name entry_revision result seconds skipped pass_revision
    local passes=0

    echo "--- results"
    for name in "$@"; do
        if has_passed "$name"; then passes=$((passes + 1)); fi

        if ! read -r _ entry_revision result seconds skipped < <(entries_of "$name" | tail -n 1); then
            printf '%-23s not run\n' "$name"
            continue
        fi

        printf '%-23s %-11s at %-18s %5d s' "$name" "$result" "$entry_revision" "$seconds"
        if read -r _ pass_revision _ < <(entries_of "$name" | last_pass) && [ "$pass_revision" != "$entry_revision" ]; then
            printf '  last passed at %s' "$pass_revision"
        fi
        echo "${skipped:+  skipped: $skipped}"
    done

    echo "$passes of $# stages have passed at $revision"
}
