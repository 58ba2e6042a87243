# shellcheck shell=bash
# The harness of the tests of scripts. A test file sources it, defines functions named test_*, and calls run_tests.

abort() {
    echo "$*" >&2
    exit 1
}

# exits_with STATUS COMMAND...: also keeps the command's messages in the file `output`.
exits_with() {
    local status=0
    "${@:2}" >output 2>&1 || status=$?
    [ $status = "$1" ] || abort "'${*:2}' exited with $status instead of $1"
}

printed() { grep -qE -- "$1" output || abort "the output lacks '$1'"; }
not_printed() { ! grep -qE -- "$1" output || abort "the output has '$1'"; }

# run_tests TITLE [TEST]...: runs these tests or all, concurrently, each in an empty directory.
run_tests() {
    local title=$1
    local tests=("${@:2}")
    local failures=0
    local name
    local -A pid_of

    [ ${#tests[@]} -gt 0 ] || mapfile -t tests < <(compgen -A function test_)
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT

    for name in "${tests[@]}"; do
        mkdir "$scratch/$name"
        # Not in a condition, which would turn off errexit in the test.
        (cd "$scratch/$name" && "$name") >"$scratch/$name.log" 2>&1 &
        pid_of[$name]=$!
    done

    for name in "${tests[@]}"; do
        wait "${pid_of[$name]}" && continue

        echo "FAIL $name"
        cat "$scratch/$name.log" "$scratch/$name/output" 2>/dev/null | sed 's/^/    /' || true
        failures=$((failures + 1))
    done

    echo "$title: $((${#tests[@]} - failures)) of ${#tests[@]} passed"
    [ ${#tests[@]} -gt 0 ] && [ $failures = 0 ]
}
