# shellcheck shell=bash
# Keeps what takes long to build or fetch in the user's cache directory, so that it outlives a checkout. .cache has a link to each entry.
# Source it in the checkout's root, as the user who compiles.

# An entry of an earlier recipe is removed when it has not been used for this long.
CACHE_DAYS=30

user_cache() { echo "${XDG_CACHE_HOME:-${HOME:-/nonexistent}/.cache}/skein"; }

# cached NAME RECIPE...: prints the directory for this recipe, and makes .cache/NAME lead there. The directory is empty at first: its
# user marks it as complete.
#
# It stays in the checkout if .cache/NAME is a directory already, or if the user has no cache directory.
cached() {
    local link=$PWD/.cache/$1
    local entries entry

    entries=$(user_cache)/$1
    entry=$entries/$(printf '%s\n' "$(uname -m)" "${@:2}" | sha256sum | cut -c -16)
    mkdir -p "${link%/*}"

    if [[ -d $link && ! -L $link ]] || ! { mkdir -p "$entry" && touch "$entry"; } 2>/dev/null; then
        if [ -L "$link" ]; then rm "$link"; fi
        mkdir -p "$link"
        echo "$link"
        return
    fi

    [ "$(readlink "$link")" = "$entry" ] || ln -sfn "$entry" "$link"
    # The disks of virtual machines belong to root, and stay.
    find "$entries" -mindepth 1 -maxdepth 1 -mtime +$CACHE_DAYS -exec rm -rf {} + 2>/dev/null || true
    echo "$entry"
}

# lock_cache NAME: waits until no other checkout fills this part of the cache. The lock lasts until the script ends.
lock_cache() {
    local locks
    locks=$(user_cache)/locks

    mkdir -p "$locks" 2>/dev/null || return 0
    exec 8>"$locks/$1"
    flock 8
}
