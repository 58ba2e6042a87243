# shellcheck shell=bash disable=SC2154
# Reads install.sh and a package from standard input, and installs it.
script_bytes=$1 package=skein$2 checksum=$3

enter_work_directory
dd bs=1 count="$script_bytes" of=install.sh status=none
cat >"$package"
echo "$checksum  $package" | sha256sum --check --quiet >&2

# A new machine may have outdated package lists.
install_package() { attempt bash install.sh "$package"; }
install_package || { [ "$2" = .deb ] && update_lists && install_package; } || give_up

hash -r
if ! skein cluster dial-stdio --help &>/dev/null; then
    echo "the package is older than 0.4.0: use a newer one" >&2
    exit 1
fi
echo "$checksum $(binary_checksum)" >"$installed"
