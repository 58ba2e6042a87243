# shellcheck shell=bash disable=SC2154
# Chooses the Rust toolchain, for this machine and for another architecture. It is part of provide.sh.

# In a checkout that is not the calling user's, root compiles. It runs that user's compiler directly, because rustup would write
# to their home.
borrow_callers_toolchain() {
    local sysroot
    under_sudo && [ ! -d "${RUSTUP_HOME:-$HOME/.rustup}/toolchains" ] || return 1

    sysroot=$("${as_caller[@]}" RUSTUP_AUTO_INSTALL=0 rustc --print sysroot 2>/dev/null) || return 1
    at_least "$(pinned_rust)" "$(rust_version "$sysroot/bin/rustc")" || return 1
    setting "export PATH=${sysroot@Q}/bin:\$PATH"
}

# Prefers the pinned toolchain, from rustup. Otherwise it takes the machine's own, if that is new enough.
choose_toolchain() {
    local pinned name own
    pinned=$(pinned_rust)

    if borrow_callers_toolchain || ! have rustup; then return 0; fi
    if RUSTUP_AUTO_INSTALL=0 rustup toolchain list 2>/dev/null | grep "^$pinned-" >/dev/null; then return 0; fi

    if [ -n "${install:-}" ]; then
        say "toolchain: fetching $pinned"
        # Without the variable, rustup first fetches what rust-toolchain.toml names, with all default components.
        if RUSTUP_TOOLCHAIN=$pinned rustup toolchain install "$pinned" --no-self-update --profile minimal --component clippy,rustfmt; then
            return 0
        fi
    fi

    name=$(cd / && RUSTUP_AUTO_INSTALL=0 rustup default 2>/dev/null | cut -d' ' -f1) || true
    own=$(cd / && rust_version rustc)
    at_least "$pinned" "$own" || fail "Rust $pinned is needed, and rustup's default is ${own:-not set}: run 'rustup toolchain install $pinned'"

    say "toolchain: $pinned is not installed, using '$name' ($own)"
    setting "export RUSTUP_TOOLCHAIN=$name"
}

require_linters() {
    if ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
        fail "rustfmt and clippy are needed: run 'rustup component add rustfmt clippy', or install their packages"
    fi
}

# Writes the settings of a cross build to .cache/cross/ARCH/env. Rust's standard library comes from rustup, or else from Debian
# together with the compiler that built it.
cross_toolchain() {
    local arch=$1 root=$PWD/.cache/cross/$1 foreign=(libseccomp-dev busybox-static) compiler='' cpu
    [ "$arch" != "$(machine_arch)" ] || return 0
    cpu=$(cpu_of "$arch")

    if ! rustup target add "$cpu-unknown-linux-gnu" 2>/dev/null; then
        at_least "$(pinned_rust)" "$(rust_version /usr/bin/rustc)" || fail "Rust $(pinned_rust) for $arch is needed: install rustup, then run this again"
        foreign+=("libstd-rust-web-dev=$(dpkg-query -W -f='${Version}' rustc-web)")
        compiler="export RUSTC=/usr/bin/rustc RUSTFLAGS=--sysroot=$root/usr"
    fi
    [ "$(head -n 1 "$root/env" 2>/dev/null)" != "# ${foreign[*]}" ] || return 0

    say "apt: unpacking ${foreign[*]} for $arch"
    rm -rf "$root"
    unpack_packages "$arch" "$root" "${foreign[@]}"
    cat >"$root/env" <<ENV
# ${foreign[*]}
target=$cpu-unknown-linux-gnu emulator=qemu-$cpu
export CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_LINKER=$cpu-linux-gnu-gcc LIBSECCOMP_LIB_PATH=$root/usr/lib/$cpu-linux-gnu
$compiler
ENV
}
