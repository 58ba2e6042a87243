# shellcheck shell=bash disable=SC2154
# Reads install.sh and a package from standard input, and installs it.
script_bytes=$1 package=skein$2 checksum=$3

work=$(mktemp -d /var/tmp/skein-apply.XXXXXX)
clean_up() { rm -rf "$work"; }
trap clean_up EXIT
cd "$work" || exit

dd bs=1 count="$script_bytes" of=install.sh status=none
cat >"$package"
echo "$checksum  $package" | sha256sum --check --quiet >&2

# A new machine may still be installing its updates, or have outdated package lists.
echo "DPkg::Lock::Timeout 300;" >apt.conf
export APT_CONFIG=$work/apt.conf
attempt() { flock -o "$installing" bash install.sh "$package" &>log; }

# With its output in a file, a package manager survives the loss of the connection.
if ! attempt && ! { [ "$2" = .deb ] && apt-get update &>/dev/null && attempt; }; then
    tail -n 15 log >&2
    exit 1
fi

if ! skein cluster dial-stdio --help &>/dev/null; then
    echo "the package is older than 0.4.0: use a newer one" >&2
    exit 1
fi
