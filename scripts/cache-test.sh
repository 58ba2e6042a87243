#!/usr/bin/env bash
# Tests the user's cache directory: scripts/cache-test.sh [TEST]...
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/testing.sh
. scripts/cache.sh

scripts=$PWD/scripts
unset "${!GIT_@}" SUDO_UID
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1

use_private_cache() { export XDG_CACHE_HOME=$PWD/home; }

# in_checkout NAME COMMAND...
in_checkout() (
    mkdir -p "$1"
    cd "$1"
    "${@:2}"
)

test_entry_outlives_its_checkout_and_follows_its_recipe() {
    use_private_cache
    touch "$(in_checkout first cached tools/tool 1.0)/program"
    rm -r first

    in_checkout second cached tools/tool 1.0 >/dev/null
    [ -f second/.cache/tools/tool/program ] || abort "the second checkout lacks the program"

    in_checkout second cached tools/tool 2.0 >/dev/null
    [ -z "$(ls second/.cache/tools/tool/)" ] || abort "another recipe got the program"
}

test_deleted_cache_is_recreated() {
    use_private_cache
    cached tool 1.0 >/dev/null
    rm -r home

    cached tool 1.0 >/dev/null
    [ -d .cache/tool ] || abort "the link leads nowhere"
}

test_directory_in_the_checkout_stays_in_use() {
    use_private_cache
    mkdir -p .cache/tool
    touch .cache/tool/program

    [ -f "$(cached tool 1.0)/program" ] || abort "the program is gone"
}

test_checkout_is_used_without_a_cache_directory() {
    use_private_cache
    touch home

    [[ $(cached tool 1.0) = "$PWD/.cache/tool" && -d .cache/tool ]] || abort "there is no directory in the checkout"
    lock_cache tools
}

test_only_unused_entries_of_other_recipes_expire() {
    local unused recent current
    use_private_cache
    unused=$(cached tool 1.0)
    recent=$(cached tool 2.0)
    current=$(cached tool 3.0)
    touch "$current/program"
    touch --date "$((CACHE_DAYS + 2)) days ago" "$unused" "$current"

    cached tool 3.0 >/dev/null
    [ ! -e "$unused" ] || abort "the unused entry is kept"
    [[ -d $recent && -f $current/program ]] || abort "an entry that is in use is gone"
}

# Creates a repository whose only commit is release 0.1.0, and a binary that claims this version.
release_with_binary() {
    mkdir scripts
    cp "$scripts"/{released,cache,user}.sh scripts
    echo 'version = "0.1.0"' >Cargo.toml
    git init --quiet
    git add Cargo.toml
    git -c user.name=test -c user.email=test@example.com commit --quiet --message release

    printf '#!/bin/sh\ntouch %q\necho skein %s\n' "$PWD/started" "$1" >binary
    checksum=$(sha256sum <binary | cut -d' ' -f1)
}

test_prebuilt_release_is_accepted_by_its_checksum() {
    use_private_cache
    release_with_binary 0.1.0

    exits_with 1 scripts/released.sh HEAD binary "0$checksum"
    printed "has the SHA-256 $checksum"
    [ ! -e started ] || abort "it has run a file with another checksum"
    exits_with 1 scripts/released.sh HEAD --check

    exits_with 0 scripts/released.sh HEAD binary "$checksum"
    rm -r .cache
    # There is no set-up here, so a build would fail.
    exits_with 0 scripts/released.sh HEAD
    cmp binary .cache/released/HEAD/skein
}

test_binary_of_another_release_is_refused() {
    use_private_cache
    release_with_binary 0.2.0

    exits_with 1 scripts/released.sh HEAD binary "$checksum"
    printed "is not skein 0.1.0"
    exits_with 1 scripts/released.sh HEAD --check
}

if ! command -v git >/dev/null; then
    echo "SKIPPED: the tests of the cache, because git is not installed"
    exit 0
fi

run_tests "cache tests" "$@"
