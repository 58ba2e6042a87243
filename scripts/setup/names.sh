# shellcheck shell=bash
# Translates Debian's package names for systems without apt. It covers builds, packaging and the demo.

# Debian's name, then those for dnf, zypper and pacman. Commas separate several packages.
PACKAGE_NAMES='
binutils           binutils                            binutils                        binutils
build-essential    gcc,gcc-c++                         gcc,gcc-c++                     base-devel
busybox-static     busybox                             busybox-static                  busybox
ca-certificates    ca-certificates                     ca-certificates-mozilla         ca-certificates
curl               curl                                curl                            curl
e2fsprogs          e2fsprogs                           e2fsprogs                       e2fsprogs
git                git                                 git                             git
iproute2           iproute                             iproute2                        iproute2
libc6-dev          glibc-devel,glibc-static            glibc-devel,glibc-devel-static  glibc
libseccomp-dev     libseccomp-devel,libseccomp-static  libseccomp-devel                libseccomp
mount              util-linux                          util-linux                      util-linux
nftables           nftables                            nftables                        nftables
nodejs             nodejs                              nodejs-default                  nodejs
npm                npm                                 npm-default                     npm
pkg-config         pkgconf-pkg-config                  pkg-config                      pkgconf
protobuf-compiler  protobuf-compiler                   protobuf-devel                  protobuf
rpm                rpm-build                           rpm-build                       rpm-tools
shellcheck         ShellCheck                          ShellCheck                      shellcheck
util-linux         util-linux                          util-linux                      util-linux
xz-utils           xz                                  xz                              xz
'

# Prints this system's command that installs the equivalent of a Debian package, or else Debian's name.
package_hint() {
    local debian dnf zypper pacman
    read -r debian dnf zypper pacman < <(grep "^$1 " <<<"${PACKAGE_NAMES}") || true

    if [ -z "$debian" ] || have apt-get; then
        echo "Debian: $1"
    elif have dnf; then
        echo "dnf install ${dnf//,/ }"
    elif have zypper; then
        echo "zypper install ${zypper//,/ }"
    elif have pacman; then
        echo "pacman -S $pacman"
    else
        echo "Debian: $1"
    fi
}
