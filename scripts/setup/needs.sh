# shellcheck shell=bash disable=SC2154
# Finds out what is missing, and installs or reports it. It looks for programs and files, never for packages: runc may come from
# containerd.io, Node.js from a version manager, and the system may have no dpkg.
#
# The caller sets `install` and `as_builder`.

# What is missing, and the Debian packages that provide it. An empty value means that none does.
declare -A missing=()
optional_packages=()

# need WHAT PACKAGES COMMAND...: WHAT is missing unless the command succeeds.
need() {
    local what=$1 packages=$2
    shift 2
    "$@" >/dev/null 2>&1 || missing[$what]=$packages
}

# Runs a command as the build will.
as_build() {
    # shellcheck disable=SC2016
    "${as_builder[@]}" "$BASH" -c 'PATH=$PWD/.cache/tools/bin:$PATH:${CARGO_HOME:-$HOME/.cargo}/bin$0; "$@"' \
        "${caller_path:+:$caller_path}" "$@"
}

builder_has() { as_build command -v "$1" >/dev/null; }

# need_program PROGRAM [PACKAGE]: a program that root or the nodes run.
need_program() { need "$1" "${2:-$1}" have "$1"; }

# need_tool PROGRAM [PACKAGE]: a program that may also be in the home of the user who compiles.
need_tool() { need "$1" "${2:-$1}" builder_has "$1"; }

# want_program PROGRAM [PACKAGE]: a program that is installed if possible.
want_program() { have "$1" || optional_packages+=("${2:-$1}"); }

any_exists() {
    local path
    for path in "$@"; do
        if [ -e "$path" ]; then return 0; fi
    done
    return 1
}

collect() {
    missing=()
    optional_packages=()
    hash -r
    "$@"
}

# Fails with a list of everything that is missing, followed by the remedy.
report_missing() {
    local what
    warn "these are missing:"
    for what in "${!missing[@]}"; do
        echo "  $what${missing[$what]:+ ($(package_hint "${missing[$what]}"))}"
    done | sort >&2
    fail "$1"
}

# Prints why packages cannot be installed now, or nothing.
obstacle() {
    if ! have apt-get; then
        echo "this system has no apt: install them with its package manager, then run this again"
    elif [ -z "$install" ] || ! is_root; then
        echo "install them, or run: sudo scripts/setup.sh${purposes[*]:+ ${purposes[*]}}"
    fi
}

install_missing() {
    local what package provided packages=() unavailable=()
    for what in "${!missing[@]}"; do
        read -ra provided <<<"${missing[$what]}"
        [ ${#provided[@]} -gt 0 ] || unavailable+=("${what%%[,:]*}")

        for package in "${provided[@]}"; do
            if [ -n "$(candidate "$package")" ]; then packages+=("$package"); else unavailable+=("$package"); fi
        done
    done

    if [ ${#unavailable[@]} -gt 0 ]; then
        report_missing "apt's sources do not offer these, so install them in another way: ${unavailable[*]}"
    fi
    if [ ${#packages[@]} -gt 0 ]; then install_packages "${packages[@]}" || exit 1; fi
}

# Calls a function that declares needs, and returns only if all of them are met.
satisfy() {
    local reason
    collect "$@"
    [ $((${#missing[@]} + ${#optional_packages[@]})) -gt 0 ] || return 0

    reason=$(obstacle)
    if [ -n "$reason" ]; then
        [ ${#missing[@]} = 0 ] || report_missing "$reason"
        return 0
    fi

    # The choice of a package can depend on what the sources offer.
    update_package_lists
    collect "$@"
    install_missing

    collect "$@"
    [ ${#missing[@]} = 0 ] || report_missing "their packages are installed: check that PATH leads to them, and to no older version"

    if [ ${#optional_packages[@]} -gt 0 ]; then
        install_packages "${optional_packages[@]}" || say "continuing without ${optional_packages[*]}"
    fi
}
