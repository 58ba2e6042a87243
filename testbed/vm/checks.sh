#!/usr/bin/env bash
# What only whole machines show: the package, memory that ends, swap, units that are stopped, reboots, pulled plugs, firewalls that are reloaded.
# One line for each check; fails if one fails. Machines and their network are gone afterwards, also when it is interrupted.
#
#   testbed/vm/checks.sh [CHECK…]     all of them, or some: see the list below
#
# As root. Wants what `scripts/setup.sh vm` installs, and what `make package` makes. PATIENCE multiplies every timeout. The default
# of 3 suits emulation on two cores, where starting a pod can take 20 seconds. They fail if anything else keeps those cores busy.
set -euo pipefail
PATIENCE=${PATIENCE:-$((3 * ${SKEIN_TEST_SLOWDOWN:-1}))}
cd "$(dirname "$0")/../.."
# The first seven, and nfs and all after it, have machines of their own. Each of the others goes on with what those before have left; host2 is a stranger afterwards.
# A new check also belongs in one of the vm stages of .ci/stages.sh.
checks=(upgrade upgrade-data upgrade-features upgrade-rotation upgrade-previous takeover removal example doctor devices memory pressure connections swap unit network drills shutdown plug reset nfs encrypt encryption debian13 selinux arm64 minimal host volumes docker kubelet demo cgroup2 cgroup2-runtime cgroup2-netfabric)
# cgroup2-kernel stands for both of its parts.
read -ra named <<<"${*/cgroup2-kernel/cgroup2-runtime cgroup2-netfabric}"
set -- "${named[@]}"
for check in "$@"; do
    [[ " ${checks[*]} " = *" $check "* ]] || { echo "vm: there is no check '$check', only: ${checks[*]}" >&2; exit 2; }
done
if [ $# -gt 0 ]; then checks=("$@"); fi
[ -f target/dist/SHA256SUMS ] || { echo "vm: there is no package: 'make package' makes it" >&2; exit 1; }
work=$(mktemp -d /var/tmp/skein-vm.XXXXXX)
. testbed/vm/machines.sh
. testbed/vm/assertions.sh
. testbed/vm/systems.sh
. testbed/vm/upgrade.sh
. testbed/vm/upgrade-features.sh
. testbed/vm/upgrade-previous.sh
. testbed/vm/nfs.sh
. testbed/vm/pressure.sh
. testbed/vm/encryption.sh
. testbed/vm/minimal-check.sh
. testbed/vm/host.sh
. testbed/vm/volumes.sh
. testbed/vm/workstation.sh
. testbed/vm/selinux.sh
. testbed/vm/docker.sh
. testbed/vm/kubelet.sh
. testbed/vm/cgroup2.sh
trap 'testbed down >/dev/null; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# busybox_image ARCH FILE
busybox_image() {
    local root=$work/image layer digest from=$(command -v busybox)
    [ "$1" = amd64 ] || from=$(find ".cache/cross/$1" -type f -path '*/bin/busybox')
    mkdir -p "$root/bin" "$root/www" "$work/archive"
    cp "$from" "$root/bin/"
    for applet in sh sleep tail httpd trap cat hostname head wc mkdir mount ping grep wget; do ln -sf busybox "$root/bin/$applet"; done
    echo here >"$root/www/index.html"
    layer=$work/archive/layer.tar
    tar -C "$root" -cf "$layer" .
    digest=$(sha256sum "$layer" | cut -d' ' -f1)
    echo "{\"architecture\":\"$1\",\"os\":\"linux\",\"config\":{\"Env\":[\"PATH=/bin\"]},\"rootfs\":{\"type\":\"layers\",\"diff_ids\":[\"sha256:$digest\"]}}" >"$work/archive/config.json"
    echo '[{"Config":"config.json","RepoTags":["busybox:1"],"Layers":["layer.tar"]}]' >"$work/archive/manifest.json"
    tar -C "$work/archive" -cf "$work/docker.tar" .
    skopeo copy -q "docker-archive:$work/docker.tar" "oci-archive:$2:busybox:1"
}

install_on() {
    give "$1" target/dist/skein_*.deb
    quietly "$1" 'apt-get install -y ./skein_*.deb'
}
# As `on`; what the command says is shown only if it fails.
quietly() {
    local output=${output_file:-$work/said}
    on "$@" </dev/null >"$output" 2>&1 || { cat "$output"; return 1; }
}

# Three machines, each installed by the given function.
cluster() {
    local join n
    power_on_all
    in_parallel "$1" 1 2 3
    join=$(on 1 skein init | grep -o 'skein join .*')
    give 1 "$work/busybox.tar"
    on 1 skein image load busybox.tar >/dev/null
    for n in 2 3; do quietly $n "$join"; done
    within 60 "all three vote" on 1 '[ "$(skein node ls | grep alive | grep -cE "voter|leader")" = 3 ]'
    web
}

# pod NAME NODE COMMAND [FURTHER FIELDS OF THE SPEC [OF THE CONTAINER]]: JSON is YAML
pod() {
    on 1 skein apply -f - >/dev/null <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: $2, ${4:+$4, }containers: [{name: c, image: '${IMAGE:-busybox:1}', command: [sh, -c, '$3']${5:+, $5}}]}}"
}
field() { on 1 "skein get pod $1 -o json" | jq -r "$2"; }
runs() { [ "$(field "$1" .status.containerStatuses[0].ready)" = true ]; }
started() { within "${2:-30}" "pod $1 runs" runs "$1"; }
remove() { on 1 skein delete pod "$@" >/dev/null; }
# The first process of a pod's container, on a machine.
process() { on "$1" "find /sys/fs/cgroup/skein -path '*/pod$(field "$2" .metadata.uid)/c/cgroup.procs' -exec cat {} +" | sed -n 1p; }
score() { on "$1" "cat /proc/$2/oom_score_adj"; }

# Applies standard input. Retries only if a check has set $apply_seconds.
apply() {
    local manifest
    manifest=$(cat)
    attempt() { on 1 skein apply -f - >/dev/null <<<"$manifest"; }
    within "${apply_seconds:-0}" "the manifest is applied" attempt
}

web() {
    apply <<'YAML'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 5
      containers: [{name: c, image: 'busybox:1', command: [httpd, -f, -p, '80', -h, /www]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
YAML
    within 90 "its pods run" on 1 '[ "$(skein get pods | grep -c "^web.* 1/1")" = 3 ]'
    within 60 "the service answers" answers 1
}
answers() { [ "$(testbed shell outside curl -s -m 1 "http://$(address "$1"):30080")" = here ]; }

# Runs the README's lines as printed, as a user who may use sudo.
readme_example() {
    sed -n '/^cd .*examples\/hello/,/^curl/p' README.md >"$work/example.sh"
    on 1 'install -m 0644 /dev/stdin /tmp/example.sh' <"$work/example.sh"

    quietly 1 'id reader || useradd --create-home reader'
    quietly 1 'echo "reader ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/reader'
    quietly 1 'runuser --login reader --command "bash -e /tmp/example.sh"'
}
# No registry can be reached from here.
check_example() {
    on 1 skein tag busybox:1 "$(sed -n 's/^FROM //p' examples/hello/Dockerfile)"
    readme_example
    expect "example: the page" "$(grep -o 'hello from hello' "$work/said")" "hello from hello"
    quietly 1 skein delete -f /usr/share/skein/examples/hello/hello.yaml
}

# host3, fresh, is installed by the given command and becomes a cluster of its own with one container.
alone() {
    power_on 3
    for file in target/dist/{skein_*,install.sh,SHA256SUMS} "$work/busybox.tar"; do give 3 "$file"; done
    quietly 3 "$1 && skein init && skein image load busybox.tar && skein run -d --name stays busybox:1 sleep 1000000"
    within 30 "the container runs" sleeper >/dev/null
}
sleeper() { on 3 'pgrep -xf "sleep 1000000"'; }

check_takeover() {
    local before
    alone "tar -xzf skein_*.tar.gz --strip-components=1 && ./install.sh skein skein.service $(address 3)"
    before=$(sleeper)
    # step WHAT COMMAND FILE. An agent that was not restarted runs from a "(deleted)" one.
    step() {
        quietly 3 "$2"
        within 30 "the container is found again" on 3 skein exec stays sleep 0 2>/dev/null
        expect "takeover: container, binary and flags after $1" \
            "$(sleeper) $(on 3 'cd /proc/$(systemctl show -P MainPID skein); echo $(readlink exe) $(cut -d "" -f3- cmdline | tr "\0" " ")')" \
            "$before $3 --address $(address 3)"
    }
    step "the tarball" './install.sh skein_*.tar.gz' /usr/local/bin/skein
    step "the package" 'apt-get install -y ./skein_*.deb' /usr/bin/skein
    expect "takeover: files of install.sh" "$(on 3 'find /usr/local /etc/systemd -type f -name "*skein*"')" ""
    expect "takeover: started at boot" "$(on 3 readlink -e /etc/systemd/system/multi-user.target.wants/skein.service)" /usr/lib/systemd/system/skein.service
    dpkg-deb --raw-extract target/dist/skein_*.deb "$work/later"
    sed -i '/^Version:/s/$/+1/' "$work/later/DEBIAN/control"
    dpkg-deb -Znone --build "$work/later" >/dev/null
    give 3 "$work/later.deb"
    step "a later package" 'apt-get install -y ./later.deb' /usr/bin/skein
}

check_removal() {
    local before
    alone 'bash install.sh skein_*.deb'
    before=$(sleeper)
    expect "removal: a member refuses" "$(refusal on 3 apt-get purge -y skein | grep -o 'the package was not removed')" "the package was not removed"
    expect "removal: its container and agent" "$(sleeper) $(on 3 systemctl is-active skein)" "$before active"
    quietly 3 'mkdir -p /var/lib/skein/backups && skein cluster backup /var/lib/skein/backups/last && systemctl stop skein && skein node reset --yes'
    quietly 3 'echo "SKEIN_FLAGS=--docker-socket --docker-socket-group users" >/etc/default/skein && systemctl start skein'
    within 30 "the agent serves Docker's socket" on 3 test -S /run/docker.sock
    quietly 3 'apt-get remove -y skein'
    expect "removal: traces after a reset" "$(traces 3)" ""
    quietly 3 'apt-get purge -y skein'
    expect "removal: files after a purge" "$(on 3 'find /etc /usr -name "*skein*" && find /var/lib/skein -type f ! -empty ! -path "*/backups/*" && ls /var/lib/skein/backups/last')" /var/lib/skein/backups/last
}

# Three machines of the first release get a binary whose agent does not start, then today's package.
check_upgrade() {
    local before n
    unpack_release 1b41fc6
    cluster install_release
    tar -xzf target/dist/skein_*.tar.gz -C "$work" --strip-components=1 --wildcards '*/skein'
    printf '#!/bin/sh\n[ $1 = version ] && echo skein 9\n' >"$work/bad"
    tar -c -C "$work" skein bad | on 1 tar -x
    give 1 target/dist/skein_*.deb
    servers() { for n in 1 2 3; do on $n 'pgrep -f "^httpd" -P "$(pgrep -d, skein)"' || echo none; done | xargs; }
    agents() { for n in 1 2 3; do on $n 'cksum </proc/$(systemctl show -P MainPID skein)/exe'; done | uniq; }
    before=$(servers)
    [[ $before != *none* ]] || fail "upgrade: a machine has no container: $before"
    # upgrade WHAT ARGUMENTS WORDS BINARY
    upgrade() {
        on 1 "./skein upgrade $2" 2>&1 | tee "$work/said" | sed 's/^/     /' || true
        expect "upgrade: $1" "$(grep -o "$3" "$work/said")" "$3"
        expect "upgrade: agents and containers after it" "$(agents), $(servers)" "$(cksum <"$work/$4"), $before"
    }
    upgrade "a bad binary" 'bad --timeout 10' 'rolled back to the old binary' old
    upgrade "the package" 'skein_*.deb' 'All 3 nodes' skein
    upgrade "a bad binary again" 'bad --timeout 10' 'rolled back to the old binary' skein
}

check_doctor() {
    expect "doctor: faults" "$(faults 1)" ""
    on 3 'nft add table inet filter; nft add chain inet filter input "{ type filter hook input priority 0; udp dport 4789 drop; }"'
    quietly 3 "$(faults 1 | grep 'host3;' | grep -o "nft insert[^']*" | sed -n 1p | grep . || echo 'echo no mend is named; false')"
    expect "doctor: faults after its own line for a closed port" "$(faults 1)" ""
    on 3 nft delete table inet filter
}

# What only cgroup v2 and systemd's mounts show.
# shellcheck disable=SC2016
check_devices() {
    # run OPTIONS SCRIPT
    run() { on 1 "skein run --rm $1 busybox:1 sh -c '$2'" 2>&1 </dev/null | tr -d '\r' | sed 's/.*: //' | xargs || true; }
    expect "devices: the disk through a submount" "$(run '-v /:/host' 'head -c1 /host/dev/vda')" "Operation not permitted"
    expect "devices: the disk through /dev" "$(run '-v /dev:/dev' 'head -c1 /dev/vda')" "Operation not permitted"
    expect "devices: the disk when privileged" "$(run --privileged 'head -c512 /dev/vda | wc -c')" 512
    expect "devices: cgroups" "$(run '-m 64m' 'cat /sys/fs/cgroup/memory.max; mkdir /sys/fs/cgroup/x')" "67108864 Read-only file system"
    quietly 1 "skein run -d --name nested --privileged busybox:1 sh -c 'cd /sys/fs/cgroup; mkdir init; echo 1 >init/cgroup.procs; echo +memory +pids >cgroup.subtree_control; exec sleep 1000000'"
    says "devices: exec after a container has nested its cgroups" "0::/init memory pids" 1 'skein exec nested cat /proc/self/cgroup /sys/fs/cgroup/cgroup.subtree_control | xargs'
    quietly 1 skein rm -f nested
    says "devices: nested cgroups after the removal" "" 1 'find /sys/fs/cgroup/skein -name init'
    on 1 mkdir -p /srv/shared/inner
    run '--privileged -v /srv/shared:/shared:rshared' 'mount -t tmpfs none /shared/inner' >/dev/null
    expect "devices: a container's mount on the node" "$(on 1 'findmnt -no FSTYPE /srv/shared/inner && umount /srv/shared/inner')" tmpfs
    expect "devices: ping" "$(run '' "ping -c1 $(address 2) | grep -o 1.packets.received")" "1 packets received"
}

check_memory() {
    pod least host1 'exec sleep 1000000'
    pod most host1 'exec sleep 1000000' '' 'resources: {limits: {cpu: 100m, memory: 32Mi}}'
    started least; started most
    expect "memory: scores of best effort, guaranteed, shim, agent" \
        "$(score 1 "$(process 1 least)") $(score 1 "$(process 1 most)") $(score 1 "\$(pgrep -o skein-shim)") $(score 1 "\$(systemctl show -P MainPID skein)")" \
        "1000 -997 -998 -999"
    pod hog host1 'while :; do tail -c 300000000 /dev/zero & tail -c 300000000 /dev/zero & tail -c 300000000 /dev/zero; done'
    within 120 "memory ends" on 1 'journalctl -k | grep -q oom-kill:'
    remove hog least most
    expect "memory: victims outside of pods" "$(on 1 journalctl -k | grep oom-kill: | sed '\|task_memcg=/skein/limited/pod|d')" ""
}

check_swap() {
    on 1 'dd if=/dev/zero of=/swap bs=1M count=400 status=none; chmod 600 /swap; mkswap -q /swap; swapon /swap'
    pod limited host1 'exec tail -c 200000000 /dev/zero' 'restartPolicy: Never' 'resources: {limits: {memory: 32Mi}}'
    within 60 "the limited pod ends" eval '[ "$(field limited .status.phase)" = Failed ]' || true
    expect "swap: a limited container ends by" "$(field limited .status.containerStatuses[0].state.terminated.reason)" OOMKilled
    remove limited
    on 1 'swapoff /swap; rm /swap'
}

check_unit() {
    local before command agent
    pod stays host1 'exec sleep 1000000'
    started stays
    before=$(process 1 stays)
    for command in 'systemctl kill skein' 'systemctl kill -s KILL skein' 'systemctl restart skein' 'systemctl stop skein; systemctl start skein'; do
        agent=$(on 1 systemctl show -P MainPID skein)
        on 1 "$command"
        within 30 "another agent runs" on 1 "systemctl show -P MainPID skein | grep -qvxE '0|$agent'"
        within 30 "the agent answers" on 1 skein get nodes >/dev/null 2>&1
        expect "unit: the container's process after '$command'" "$(process 1 stays)" "$before"
    done
    expect "unit: left-over processes in the journal" "$(count_lines '[Ll]eft-over process' on 1 journalctl -u skein)" 0
    remove stays
}

check_network() {
    local unit
    for unit in nftables systemd-networkd; do
        on 1 "systemctl restart $unit"
        if within 3 "answers after a restart of $unit" answers 1; then ok "network: the service after a restart of $unit"; else fail "network: the service after a restart of $unit"; fi
        within 60 "answers again" answers 1
    done
}

# Drills on host2. Every `on 2` uses an SSH connection that was opened before them.
check_drills() {
    local length=$((15 * PATIENCE)) before agent began
    # drill KIND SECONDS. A slow voter makes the cluster refuse, so this retries.
    drill() { within 20 "the $1 drill starts" quietly 1 "skein chaos $1 host2 --for $2 --yes"; }
    is() { on 1 "skein node ls | grep '^host2 ' | grep -qw $1"; }
    # becomes WHAT STATE
    becomes() { if within 30 "host2 is $2" is "$2"; then ok "drills: $1"; else fail "drills: $1"; fi; }
    # Whether host2's kernel accepts or refuses a connection: curl exits with 28 on a timeout.
    api_responds() { [ "$(testbed shell outside sh -c "curl -sk --noproxy '*' --connect-timeout 2 -o /dev/null http://$(address 2):6443; echo \$?")" != 28 ]; }
    api() { if api_responds; then echo responds; else echo silent; fi; }
    banner() { testbed shell outside timeout 20 bash -c "head -c4 </dev/tcp/$(address 2)/$1" || true; }
    unit() { on 2 systemctl show -p ActiveState -p MainPID -p NRestarts skein | xargs; }
    restarts() { field drilled .status.containerStatuses[0].restartCount; }

    pod drilled host2 'exec sleep 1000000'
    started drilled
    before=$(process 2 drilled)
    on 2 systemd-run -q --unit second-sshd /usr/sbin/sshd -D -p 30022 -o PidFile=none
    within 20 "the second sshd listens" on 2 'ss -Hltn sport = 30022 | grep -q .'
    expect "drills: by default" "$(refusal on 1 skein chaos kill host2 --yes | grep -o 'drills are disabled')" "drills are disabled"
    quietly 1 skein chaos enable

    drill isolate $length
    began=$SECONDS
    on 2 systemctl stop --no-block skein
    expect "drills: the API and new SSH connections while isolated" "$(api) $(banner 22) $(banner 30022)" "silent SSH- SSH-"
    becomes "an isolated node is dead" dead
    within $length "the isolation ends" api_responds
    local late=$((SECONDS - began - length))
    if [ $late -ge -5 ] && [ $late -le 10 ]; then ok "drills: the kernel ends the isolation $late s late"; else fail "drills: the kernel ends the isolation $late s late"; fi
    on 2 systemctl start skein
    becomes "it returns" alive
    expect "drills: leftover tables" "$(count_lines skein_drill on 2 nft list tables)" 0

    agent=$(unit)
    drill stop-agent $length
    becomes "a stopped agent is away" agent-away
    within $length "the agent starts by itself" is alive
    expect "drills: the unit and the container after stop-agent" "$(unit) $(process 2 drilled)" "$agent $before"

    drill kill 1h
    becomes "a killed node is dead" dead
    on 2 systemctl restart skein
    says "drills: containers of a killed node after a restart of its unit" 0 2 'pgrep -xf "sleep 1000000" | wc -l'
    expect "drills: the API and SSH while killed" "$(api) $(banner 22)" "silent SSH-"
    expect "drills: the status on another node" "$(on 3 skein chaos status -o json | jq -r '.drills[] | .kind + " " + .node')" "kill host2"
    expect "drills: a second one" "$(refusal on 1 skein chaos isolate host3 --yes | grep -o 'would lose its quorum')" "would lose its quorum"
    quietly 3 skein chaos stop
    becomes "another node stops it" alive
    within 60 "the pod restarts" eval '[ "$(restarts)" = 1 ] && runs drilled' || true
    expect "drills: restarts after kill" "$(restarts)" 1

    drill isolate 1h
    pull_the_plug 2
    power_on 2
    becomes "a reboot ends it" alive
    says "drills: starts and ends in the history" "4 4" 1 'echo $(for event in Started Ended; do skein cluster history | grep -c Drill$event; done)'
    quietly 1 skein chaos disable
    remove drilled
}

check_shutdown() {
    # This pod keeps the machine on for as long as the next two steps may take.
    local began grace=$((30 * PATIENCE))
    pod stubborn host2 'trap : TERM; while :; do sleep 1; done' "terminationGracePeriodSeconds: $grace"
    started stubborn
    began=$SECONDS
    on 2 systemctl poweroff || true
    if within 15 "the others are told" on 1 'skein get node host2 | grep -q NotReady' && is_on 2; then ok "shutdown: the cluster is told before it ends"; else fail "shutdown: the cluster is told before it ends"; fi
    if within 15 "replaced" on 1 '[ "$(skein get pods -l app=web -o wide | grep -c "1/1.*host[13]")" = 3 ]' && is_on 2; then ok "shutdown: replacements run before it ends"; else fail "shutdown: replacements run before it ends"; fi
    within 180 "host2 is off" eval '! is_on 2'
    local late=$((SECONDS - began - grace))
    if [ $late -ge 0 ] && [ $late -lt 60 ]; then ok "shutdown: off $late s after the grace period"; else fail "shutdown: off $late s after the grace period"; fi
    power_on 2
    if started stubborn 60; then ok "shutdown: what nobody replaces is back with the machine"; else fail "shutdown: what nobody replaces is not back with the machine"; fi
    remove stubborn
}

check_plug() {
    local name before after seen
    for name in a b c; do pod $name host2 'exec sleep 1000000'; done
    for name in a b c; do started $name; done
    before=$(for name in a b c; do field $name .status.podIP; echo; done)
    quietly 2 'skein run -d --name synced --restart always --stop-timeout 0 busybox:1 sleep 1000000'
    for seen in 1 2 3; do
        within 60 "the container writes" quietly 2 "skein exec synced sh -c 'echo $seen | busybox dd of=/file$seen conv=fsync'"
        pull_the_plug 2
        power_on 2
        for name in a b c; do
            within 60 "pod $name is back" eval "[ \"\$(field $name .status.containerStatuses[0].restartCount)\" = $seen ] && runs $name" || fail "plug: pod $name is not back after time $seen"
        done
    done
    after=$(for name in a b c; do field $name .status.podIP; echo; done)
    expect "plug: addresses" "$(echo $after)" "$(echo $before)"
    expect "plug: restarts" "$(for name in a b c; do field $name .status.containerStatuses[0].restartCount; done | tr -d '\n')" 333
    says "plug: files that a container synced" "1 2 3" 2 'skein exec synced cat /file1 /file2 /file3 | xargs'
    remove a b c synced
}

check_reset() {
    on 2 'systemctl stop skein; skein node reset --yes' >/dev/null
    expect "reset: traces" "$(traces 2)" ""
}

busybox_image amd64 "$work/busybox.tar"
for check in "${checks[@]}"; do
    if [[ $check =~ nfs|encrypt|debian13|selinux|arm64|minimal|host|volumes|docker|kubelet|demo|cgroup2 ]]; then
        has_cluster=
    elif [[ $check =~ upgrade|takeover|removal ]]; then
        forget_all
        has_cluster=
    elif [ -z "${has_cluster:-}" ]; then
        forget_all
        cluster install_on
        has_cluster=yes
        ok "install: apt, init and join on three fresh machines"
    fi
    # A shell of its own, and not as a condition: what goes wrong unforeseen ends the check, not the others.
    set +e
    (set -e; "check_$check")
    [ $? = 0 ] || fail "$check: broken off"
    if [ -e "$work/failed" ]; then
        save_journals "target/vm/$check"
        mv "$work/failed" "$work/any-failed"
    fi
    set -e
done
[ ! -e "$work/any-failed" ]
