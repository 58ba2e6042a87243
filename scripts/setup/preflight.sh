# shellcheck shell=bash disable=SC2154
# Checks that this machine can run test clusters, so that nobody waits for a build that cannot run. Every probe runs in
# namespaces of its own and leaves nothing behind.
#
# The caller sets `purposes` and `build`.

problems=()

report_problems() {
    [ ${#problems[@]} -gt 0 ] || return 0
    warn "this machine cannot run a test cluster:"
    printf '  %s\n' "${problems[@]}" >&2
    exit 1
}

# The path itself, or its nearest ancestor that exists.
nearest_existing() {
    local path
    path=$(realpath -m "$1")
    while [ ! -e "$path" ]; do path=$(dirname "$path"); done
    echo "$path"
}

check_directory() {
    local path filesystem
    path=$(realpath -m "$1")
    filesystem=$(stat --file-system --format %T "$(nearest_existing "$path")")

    local remedy="move the checkout, or set SKEIN_CACHE (for 'make test', CARGO_TARGET_DIR) to another directory"
    if [[ $path = *[,:\\]* ]]; then
        problems+=("$path contains a comma, a colon or a backslash, which overlayfs does not accept: $remedy")
    fi
    if [[ $filesystem = tmpfs || $filesystem = overlay* ]]; then
        problems+=("$path is on $filesystem, and the nodes' data must be on a disk: $remedy")
    fi
}

check_free_space() {
    local path=$1 needed_gb=$2 free_mb
    free_mb=$(df --block-size=1M --output=avail "$(nearest_existing "$path")" | tail -n 1)

    if [ "$free_mb" -lt $((needed_gb * 1024)) ]; then
        problems+=("$path needs $needed_gb GB of free space, and has ${free_mb// /} MB")
    fi
}

# The checks that need no installed program.
check_before_installing() {
    local target=${CARGO_TARGET_DIR:-target}
    is_root || fail "test clusters need root: run the command with sudo ('make check' runs the tests that do not)"

    check_directory "$1"
    check_free_space "$1" 1
    if [ -n "$build" ] && [ ! -d "$target" ]; then
        if [[ " ${purposes[*]} " = *" test "* ]]; then check_free_space "$target" 10; else check_free_space "$target" 5; fi
    fi
    report_problems
}

# probe PROBLEM REMEDY SCRIPT: runs the script in new mount and network namespaces.
probe() {
    local output
    if ! output=$(unshare --mount --net sh -ec "$3" 2>&1); then
        problems+=("$1 (${output%%$'\n'*}): $2")
    fi
}

check_cgroups() {
    local root=/sys/fs/cgroup controller
    for controller in cpu memory pids; do
        if [ -f $root/cgroup.controllers ]; then
            [ -w $root ] && grep -qw $controller $root/cgroup.controllers && continue
        else
            [ -w $root/$controller ] && continue
        fi
        problems+=("no writable $controller cgroup in $root: boot with cgroup_enable=$controller, or make the container privileged")
    done
}

check_kernel_version() {
    local oldest=5.12
    if [ -f /sys/fs/cgroup/cgroup.controllers ]; then oldest=5.14; fi
    at_least $oldest "$(uname -r)" || problems+=("Linux $oldest or newer is needed, and this is $(uname -r)")
}

check_kernel() {
    local output
    check_kernel_version
    check_cgroups

    if ! output=$(unshare --mount --net --pid --uts --ipc --fork true 2>&1); then
        problems+=("cannot create namespaces ($output): use a virtual machine or a privileged container")
        report_problems
    fi

    local modules="install the kernel's modules, or reboot if the kernel was upgraded"
    probe "no veth devices" "$modules" 'ip link add probe0 type veth peer name probe1'
    probe "no bridge devices" "$modules" 'ip link add probe0 type bridge'
    probe "no VXLAN devices" "$modules" 'ip link add probe0 type vxlan id 1 dstport 4789'
    probe "no nftables with NAT" "$modules" \
        'nft "add table inet probe; add chain inet probe out { type nat hook postrouting priority 0; }; add rule inet probe out masquerade"'
    probe "no overlayfs on top of /" "$modules" 'mount --no-mtab -t tmpfs probe /tmp; cd /tmp; mkdir upper work root
        mount --no-mtab -t overlay -o lowerdir=/,upperdir=upper,workdir=work probe root'
    probe "no loop devices with ext4" "run 'modprobe loop', or give the container access to them" \
        'mount --no-mtab -t tmpfs probe /tmp; cd /tmp; mkdir root; truncate -s 8M disk; mkfs.ext4 -q disk
        mount --no-mtab -t ext4 -o loop disk root'
    report_problems
}
