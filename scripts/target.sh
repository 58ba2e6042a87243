# Sourced from the checkout's root by release.sh and package.sh. For $ARCH, by default this machine's, it sets the Rust
# $target, the $emulator that runs its programs, the output directory $dist, and the compiler's environment.
# shellcheck shell=bash disable=SC1090,SC1091,SC2034

. .cache/env
. scripts/setup/common.sh
export RUSTFLAGS=
ARCH=${ARCH:-$(machine_arch)}
if [ "$ARCH" = "$(machine_arch)" ]; then
    target=$(rustc -vV | sed -n 's/^host: //p') emulator='' dist=target/dist
    LIBSECCOMP_LIB_PATH=$(dirname "$(static_library libseccomp.a || true)")
    export LIBSECCOMP_LIB_PATH
elif [ -f ".cache/cross/$ARCH/env" ]; then
    . ".cache/cross/$ARCH/env"
    dist=target/dist/$ARCH
else
    echo "there is no toolchain for ARCH=$ARCH: run 'scripts/setup.sh arm64' or 'scripts/setup.sh amd64'" >&2
    exit 2
fi
