# shellcheck shell=bash
# Messages, and facts about the machine that several parts of the set-up use.

say() { echo "setup: $*"; }
warn() { echo "setup: $*" >&2; }
fail() {
    warn "$@"
    exit 1
}

have() { command -v "$1" >/dev/null; }
is_root() { [ "$EUID" = 0 ]; }

# Succeeds if version $2 is $1 or newer.
at_least() { [ -n "$2" ] && [ "$(printf '%s\n%s\n' "$1" "$2" | sort -V | sed -n 1p)" = "$1" ]; }

# This machine's architecture, by Debian's name.
machine_arch() {
    case $(uname -m) in
        x86_64) echo amd64 ;;
        aarch64) echo arm64 ;;
        *) uname -m ;;
    esac
}

# The compilers' name for one of Debian's architectures.
cpu_of() { if [ "$1" = amd64 ]; then echo x86_64; else echo aarch64; fi; }

pinned_rust() { sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml; }

# Prints the version of a rustc command, or nothing if it does not run. rustup must not download anything for that.
rust_version() { { RUSTUP_AUTO_INSTALL=0 "$@" --version 2>/dev/null || true; } | cut -d' ' -f2 | cut -d- -f1; }

is_static() { [ -x "$1" ] && [[ $(ldd "$1" 2>&1) != *'=>'* ]]; }

# Prints the path at which the C compiler finds a library, or fails.
static_library() {
    local path
    path=$(cc "-print-file-name=$1") && [[ $path = /* ]] && realpath "$path"
}

# Prints the path of a statically linked BusyBox. The tests' images contain no libraries.
static_busybox() {
    local path
    while read -r path; do
        if is_static "$path"; then
            echo "$path"
            return 0
        fi
    done < <(PATH=$PWD/.cache/tools/bin:$PATH type -ap busybox busybox.static)
    return 1
}

# Prints where kubectl comes from on a machine without one: npm, conda-forge or apt. $1 says whether micromamba is installed.
kubectl_source() {
    if [ "$(machine_arch)" = amd64 ]; then
        echo npm
    elif [ "$1" = yes ]; then
        echo conda-forge
    else
        echo apt
    fi
}
