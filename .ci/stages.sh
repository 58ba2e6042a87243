# The table of test stages. .ci/run takes their order, its help and its estimates from here.
#
#   stage NAME MINUTES NEEDS PURPOSE COMMAND
#   prerequisite NAME MINUTES PURPOSE COMMAND
#
# MINUTES is an estimate for two cores, without the prerequisites that NEEDS lists. A run builds each of those once, before the first
# stage that needs it. COMMAND runs in bash, with a new random $seed. It reports a check that it had to omit with a line that
# starts with "SKIPPED: ".
# shellcheck shell=bash disable=SC2016,SC2034

# What `.ci/run` runs without arguments.
DEFAULT_STAGES=(lint test)

# Machines differ in speed, so exceeding an estimate is only reported. These limits stop a run that hangs.
# For the default stages together, and for any other stage together with its prerequisites:
LIMIT_SECONDS=5100
# What a long run may take beyond its estimate:
LONG_MARGIN_SECONDS=7200

# .config/nextest.toml lists the slow tests, which `make test` omits. The stage `waits` runs those that no other stage selects.
unselected_tests='not default()'

# test_stage NAME MINUTES NEEDS PURPOSE FILTER: a stage of slow tests.
test_stage() {
    stage "${@:1:4}" "make test ARGS=\"--ignore-default-filter -E '$5'\""
    unselected_tests+=" and not $5"
}

# upgrade_stage COMMIT MINUTES RELEASE
upgrade_stage() {
    prerequisite "build-$1" 15 "The binary of $3" "scripts/released.sh $1"
    test_stage "upgrade-$1" "$2" "build-$1" "Upgrade from $3" "test(/^upgrade::from_$1/)"
}

prerequisite package 30 "The release binaries and their package" 'make package ARCH='
prerequisite setup-programs 5 "Third-party programs" 'scripts/setup.sh programs'

stage lint 10 "" "Formatting, clippy, licenses, advisories, rustdoc and scripts" 'make lint'
stage test 20 "" "All tests except the slow ones" 'make test'

stage parity 10 "" "The API, compared with kube-apiserver" 'make parity'
stage parity-docker 5 "" "The Engine API, compared with Docker's daemon" 'make parity-docker'
stage clients 10 "" "kubectl, client libraries and Docker's clients" 'make clients'
stage console 5 "" "The web console, in Chromium" 'make console-test'
stage client 15 setup-programs "The client-only build: run on Linux, type-checked for macOS" '
    scripts/setup.sh test check
    scripts/client.sh macos
    scripts/client.sh linux
    SKEIN_CLIENT_BIN=$PWD/target/client/debug/skein \
        make test ARGS="--ignore-default-filter -E \"test(/^(security::remote_builds|operations::cluster_file)::/)\""'

upgrade_stage 1b41fc6 5 "the first release"
upgrade_stage ab0409d 5 "cluster version 4"
upgrade_stage 469c8bf 10 "0.2.0"
upgrade_stage d64dd23 10 "0.3.0"

test_stage postgres 10 "" "PostgreSQL loses no commit under faults, and its backups restore" 'test(/^workloads::postgres::/)'
test_stage nginx 5 "" "nginx under load, through a rollout, a liveness kill and drains" 'test(/^workloads::termination::nginx::/)'
test_stage programs 15 setup-programs "Third-party programs, such as Helm, Traefik, BIND and Prometheus" 'test(/^(programs|operations::cluster_file)::/)'
test_stage sabotage 3 "" "The chaos checkers fail when they are sabotaged" 'test(sabotage_fails)'
# Keep this below the others of its kind.
test_stage waits 20 "" "All other slow tests, such as key rotation under faults and 257 nodes" "$unselected_tests"

stage chaos 6 package "The store's consistency under faults" 'make chaos-store PROFILE=dist SECONDS=300'
stage chaos-cluster 22 package "Workloads, images, fencing and networks under faults" 'make chaos PROFILE=dist MINUTES=20 SEED=$seed'
stage chaos-overload 25 package "The same with slow CPUs, beside a client that floods the API" \
    'make chaos PROFILE=dist MINUTES=20 SEED=$seed ARGS="--slow-cpu --greedy-client"'
stage chaos-addresses 12 package "Nodes with two networks that lose their addresses" \
    'make chaos PROFILE=dist MINUTES=10 SEED=$seed ARGS="--second-interface --remove-address"'
stage clustered 25 package "Patroni, Redis Sentinel and etcd through a kill, a partition and a drain" 'make clustered'
stage soak 17 package "No resource without a retention period grows under steady churn" 'make soak PROFILE=dist HOURS=0.25'
stage seeds 10 "" "New seeds of the Raft simulator" 'make sim SEEDS=1500 FROM=$seed'
stage seeds-cluster 40 "" "New seeds of the cluster simulator, and its planted bugs in random runs" '
    make sim-cluster SEEDS=2000 FROM=$seed
    scripts/cargo-test.sh --profile sim -p agent-cores --test simulator -- --ignored random_runs_find_every_bug'
stage seeds-cluster-large 20 "" "The cluster simulator with 250 nodes" 'make sim-cluster NODES=250 SEEDS=3 FROM=$seed'
stage seeds-replicated 10 "" "More seeds of the simulation of replicated volumes" \
    'SKEIN_SIM_SEEDS=30000 scripts/cargo-test.sh --profile sim -p control --lib replication::simulation'

stage fuzz-1 25 "" "Fuzzing of every decoder" 'make fuzz SECONDS=915 SEED=$seed'
stage fuzz-2 16 "" "The same with another seed" 'make fuzz SECONDS=915 SEED=$seed'
stage fuzz-guided 35 "" "Coverage-guided fuzzing of the hand-written parsers" 'make fuzz-guided SECONDS=600'

stage vm-upgrade 10 "package build-1b41fc6" "skein upgrade and its rollback, under systemd" 'make vm ARGS=upgrade'
stage vm-upgrade-data 10 "package build-ab0409d" "An upgrade under load, and a power loss" 'make vm ARGS=upgrade-data'
stage vm-upgrade-features 15 "package build-469c8bf" "New features on an upgraded cluster's data" 'make vm ARGS=upgrade-features'
stage vm-upgrade-previous 10 "package build-d64dd23" "An upgrade from 0.3.0 during a key rotation, and that release's CLI and examples" \
    'make vm ARGS=upgrade-previous'
stage rpm 1 package "Installation, upgrade and removal of the .rpm, in a scratch root" 'scripts/setup.sh demo && scripts/rpm-test.sh'
stage vm-package 5 package "Installation and removal of the package" 'make vm ARGS="takeover removal"'
stage vm-cluster 20 package "The README's example, devices, memory, drills, shutdown and power loss" \
    'make vm ARGS="example doctor devices memory swap unit network drills shutdown plug reset"'
stage vm-nfs 10 package "NFS volumes, with an outage of the server" 'make vm ARGS=nfs'
stage vm-encryption 22 package "WireGuard between nodes, with packet captures" 'make vm ARGS=encryption'
stage vm-debian13 5 package "Debian 13 with NetworkManager and systemd-resolved" 'make vm ARGS=debian13'
stage vm-selinux 25 package "Debian 13 with SELinux enforcing and firewalld, saved rules at boot, and a reboot" 'make vm ARGS=selinux'
stage vm-arm64 40 package "A cross build, and a cluster of amd64 and arm64" 'make vm ARGS=arm64'
stage vm-hosts 20 package "No systemd, AppArmor, a second disk, Docker and crun" 'make vm ARGS="minimal host volumes docker kubelet"'

stage vm-replicated 20 package "Replicated volumes: PostgreSQL under faults" 'make vm-replicated ARGS="faults --seed $seed"'
stage vm-replicated-13 35 package "The same on Debian 13's kernel" 'make vm-replicated ARGS="faults --seed $seed --system minimal-13"'
stage vm-replicated-kernels 15 package "Replicated volumes: no flush hangs on three kernels" \
    'for system in minimal minimal-13 minimal-unstable; do make vm-replicated ARGS="flushes --system $system"; done'
stage vm-replicated-health 15 package "Replicated volumes: damage, lasting faults, sharing and a slow link" \
    'make vm-replicated ARGS="damage lasting shared slow-link --system minimal-13"'
stage vm-replicated-checks 15 package "Replicated volumes: an upgrade from 0.3.0, verification, full and hanging disks" \
    'make vm-replicated ARGS="upgrade verify disks --system minimal-13"'
stage vm-replicated-commands 15 package "Replicated volumes: commands and maintenance" 'make vm-replicated ARGS="commands maintenance"'
stage vm-replicated-backups 45 package "Backups of PostgreSQL under load, and restores of replicated volumes" \
    'make vm-replicated ARGS="restores backups --system minimal-13"'
stage vm-replicated-stack 10 package "Replicated volumes: a stack" 'make vm-replicated ARGS="stack --system debian-12"'
stage vm-replicated-broker 25 package "RabbitMQ with ./data keeps its confirmed messages through a power cut" \
    'make vm-replicated ARGS="broker --system minimal-13"'
stage vm-replicated-systemd 10 package "Replicated volumes: upgrade and shutdown" 'make vm-replicated ARGS=systemd'
stage vm-reboots 20 package "Installation over SSH, then reboots in turn under a web service and PostgreSQL" 'make vm-replicated ARGS=reboots'
stage vm-replicated-rest 20 package "Replicated volumes: scale, speed and lifecycle" 'make vm-replicated ARGS="many large speed lifecycle"'

prerequisite setup-uml 15 "User Mode Linux" 'scripts/setup.sh uml'
for shard in {1..8}; do
    stage "cgroup2-$shard" 30 "package setup-uml" "The kernel and cluster tests on cgroup v2: part $shard of 8" "make test-cgroup2 SHARD=$shard/8"
done

stage vm-cgroup2 60 package "The demo and some cluster tests on cgroup v2" 'make vm ARGS=cgroup2'
stage vm-cgroup2-kernel 25 package "The kernel tests on cgroup v2, and with WireGuard" 'make vm ARGS=cgroup2-kernel'
