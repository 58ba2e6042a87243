#!/usr/bin/env bash
# Runs a command as root on a kernel that has only cgroup v2: User Mode Linux, which is a process of this machine.
#
#   testbed/uml/run.sh COMMAND [ARGUMENT]...
#
# The guest sees this machine's files, and has no network. Its changes are discarded, unless the command fails: its disk is then kept
# until the next failure. The command starts in the checkout, with this PATH and the variables SKEIN_*. Needs `scripts/setup.sh uml`.
set -euo pipefail
cd "$(dirname "$0")/../.."

KERNEL=.cache/uml/linux
KEPT_DISK=target/uml/failed.ext4
MEMORY=${SKEIN_UML_MEMORY:-8G}
CPUS=${SKEIN_UML_CPUS:-2}

fail() {
    echo "uml: $*" >&2
    exit 1
}

[ $# -gt 0 ] || fail "usage: testbed/uml/run.sh COMMAND [ARGUMENT]..."
[ "$EUID" = 0 ] || fail "needs root, so that the guest can read all files"
[ -x $KERNEL ] || fail "there is no kernel: run 'scripts/setup.sh uml'"

# A run locks its directory as soon as it has created it, so an older one without a lock is that of a killed run.
mkdir -p target/uml
find target/uml -maxdepth 1 -name 'guest.*' -mmin +1 -exec flock --nonblock {} rm -rf {} \;

exchange=$(mktemp -d "$PWD/target/uml/guest.XXXXXX")
exec {lock}<"$exchange"
flock "$lock"
trap 'rm -rf "$exchange"' EXIT
trap 'exit 130' INT TERM
[[ $exchange != *[[:space:],]* ]] || fail "the kernel cannot be given a path with a space or a comma: move the checkout"

{
    export -p | grep -E '^declare -x (PATH|HOME|SKEIN_[A-Z_]*)='
    printf 'cd %q\n' "$PWD"
    printf '%q ' exec "$@"
} >"$exchange/command"
printf '%s\n' /tmp /var/tmp "$(realpath -m "${CARGO_TARGET_DIR:-target}/tmp")" >"$exchange/plain-directories"
: >"$exchange/output"
mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1 "$exchange/disk" 40G >/dev/null

# The PID namespace ends all processes of the guest with this script. The guest's memory is a file, which must be executable.
# With seccomp, system calls are faster than with ptrace, but the guest's kernel is not protected from its processes.
# shellcheck disable=SC2016
setpriv --pdeathsig KILL unshare --net --mount --pid --fork --kill-child --mount-proc \
    sh -c 'mount -t tmpfs -o size=100% tmpfs /dev/shm && TMPDIR=/dev/shm setsid --wait "$@"; true' guest \
    $KERNEL "mem=$MEMORY" "ncpus=$CPUS" seccomp=on uml_dir=/dev/shm con=null con0=null,fd:1 "ubd0=$exchange/disk" \
    rootfstype=hostfs ro "init=$PWD/testbed/uml/init.sh" "exchange=$exchange" \
    cgroup_no_v1=all dummy.numdummies=0 \
    </dev/null >"$exchange/console" 2>&1 &
guest=$!

tail --lines +1 --follow --pid $guest "$exchange/output" &
wait

status=$(cat "$exchange/status" 2>/dev/null) || status=
[ "$status" != 0 ] || exit 0

mv "$exchange/disk" $KEPT_DISK
mv "$exchange/console" "$KEPT_DISK.console"
echo "uml: the guest's disk is kept in $KEPT_DISK, and its kernel's messages beside it" >&2

if [ -z "$status" ]; then
    tail -n 40 "$KEPT_DISK.console" >&2
    fail "the guest stopped before the command ended"
fi
exit "$status"
