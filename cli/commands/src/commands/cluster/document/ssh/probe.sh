# shellcheck shell=bash disable=SC2154
# Prints the facts about this machine, and stays until the client leaves. With "lock", it excludes other applies meanwhile.
# The other arguments are programs to look for.
fact() { if "${@:2}" &>/dev/null; then echo "skein: $1"; fi; }
echo

if [ "$1" = lock ]; then
    hash flock
    exec 9>/run/skein-apply.lock
    # The installation of an interrupted apply runs to its end.
    if ! flock -w 3 9 || ! flock -w 300 "$installing" true; then
        echo "skein: locked"
        echo "skein: ready"
        exit
    fi
fi

echo "skein: architecture $(uname -m)"
if [ -d /run/systemd/system ]; then
    fact "format .deb" hash apt-get
    fact "format .rpm" hash dnf
    fact "format .rpm" hash zypper
    fact "format .tar.gz" true
fi
ip -o -4 address 2>/dev/null | while read -r _ interface _ address _; do echo "skein: address $interface $address"; done

for program in "${@:2}"; do fact "program $program" hash "$program"; done

fact nft hash nft
fact installed hash skein
fact recent skein cluster dial-stdio --help
fact identity test -e "$data/member/identity.json"
fact joining test -d "$data/joining"
fact creating test -e "$creating"
fact "managed .deb" is_deb
fact "managed .rpm" rpm -q skein
if [ -f "$leaving" ]; then echo "skein: leaving $(<"$leaving")"; fi

# The package counts only while its binary is in place.
if [ -f "$installed" ] && hash skein 2>/dev/null && read -r package binary <"$installed" && [ "$binary" = "$(binary_checksum)" ]; then
    echo "skein: package $package"
fi
echo "skein: ready"

# A client that is cut off sends no more lines, and so loses the lock.
while read -r -t 120; do :; done
