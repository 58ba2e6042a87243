# shellcheck shell=bash
# Decides who compiles. Under sudo, in a checkout that belongs to the calling user, that user does: with their toolchain, their
# caches and their ownership of every file. Only package installation, tests and clusters run as root.
#
# Source it, then use "${as_builder[@]}" COMMAND, or drop_root at the top of a script.

checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
# Command prefixes. Both are empty without sudo.
as_caller=()
as_builder=()
caller_path=

under_sudo() { [ "$EUID" = 0 ] && [ "${SUDO_UID:-0}" != 0 ]; }

home_of() { getent passwd "$1" | cut -d: -f6; }

# Prints the toolchain and proxy settings that sudo was called with, one per line. sudo removes them from its command's
# environment, and nothing else records which Node.js a version manager has selected.
caller_settings() {
    local pid=$PPID
    while [ "${pid:-0}" -gt 0 ] && [ -r "/proc/$pid/status" ]; do
        if [[ $(<"/proc/$pid/comm") = sudo* ]]; then
            grep -zE '^(PATH|CARGO_HOME|RUSTUP_HOME|XDG_CACHE_HOME|(https?|no)_proxy|(HTTPS?|NO)_PROXY)=' "/proc/$pid/environ" | tr '\0' '\n'
            return
        fi
        pid=$(sed -n 's/^PPid:\s*//p' "/proc/$pid/status")
    done
}

find_caller() {
    local home setting settings=()
    home=$(home_of "$SUDO_UID")

    while read -r setting; do
        case $setting in
            PATH=*) caller_path=${setting#PATH=}: ;;
            *) settings+=("$setting") ;;
        esac
    done < <(caller_settings 2>/dev/null)
    caller_path+=$home/.cargo/bin:$home/.local/bin

    as_caller=(setpriv --reuid "$SUDO_UID" --regid "${SUDO_GID:-$(id -g "$SUDO_UID")}" --init-groups
        env "HOME=$home" "USER=${SUDO_USER:-}" "LOGNAME=${SUDO_USER:-}" "PATH=$caller_path:$PATH" "${settings[@]}")

    # `sudo -E` keeps these, and root would then write to the user's home.
    HOME=$(home_of 0)
    if [[ ${CARGO_HOME:-} = "$home"/* ]]; then unset CARGO_HOME; fi
    if [[ ${RUSTUP_HOME:-} = "$home"/* ]]; then unset RUSTUP_HOME; fi
    if [[ ${XDG_CACHE_HOME:-} = "$home"/* ]]; then unset XDG_CACHE_HOME; fi
}

builds_as_caller() { [ ${#as_builder[@]} -gt 0 ]; }

# Restarts the script as the user who compiles. Call it with the script's arguments, before changing the directory.
drop_root() {
    if builds_as_caller; then exec "${as_builder[@]}" "$0" "$@"; fi
}

# Gives the user what root has created below these paths. A file with several names is skipped: one of them may be the system's.
return_to_builder() {
    builds_as_caller || return 0

    local path
    for path in "$@"; do
        [ -e "$path" ] || continue
        find "$path" -xdev -uid 0 \( -type d -o -links 1 \) -execdir chown --no-dereference "$SUDO_UID:${SUDO_GID:-}" {} +
    done
}

if under_sudo; then
    find_caller
    if [ "$(stat -c %u "$checkout")" = "$SUDO_UID" ]; then as_builder=("${as_caller[@]}"); fi
fi
