# The table of test stages. .ci/run takes their order, its help and its estimates from here. docs/internals/stages.md has the rules.
#
#   stage NAME MINUTES NEEDS INPUTS PURPOSE COMMAND
#   prerequisite NAME MINUTES PURPOSE COMMAND [READINESS [ENVIRONMENT]]
#   group NAME MEMBER...
#
# MINUTES is an estimate for two cores, without the prerequisites that NEEDS lists. A run builds each of those once, before the first
# stage that needs it. READINESS is a quick command that succeeds if there is little to build, and ENVIRONMENT runs before each such stage.
# INPUTS names sets of .ci/inputs.sh. A stage without any is not recorded.
# COMMAND runs in bash, with a new random $seed. It reports a check that it had to omit with a line that starts with "SKIPPED: ".
# shellcheck shell=bash disable=SC2016,SC2034,SC2154

# What `.ci/run` runs without arguments.
DEFAULT_STAGES=(lint test)

# The cache only saves time, so its failure is none of the run.
before_default_stages() { scripts/setup.sh && .ci/dependencies.sh restore || echo "ci: continuing without the cached dependencies"; }
after_default_stages() { .ci/dependencies.sh save || echo "ci: the compiled dependencies were not cached"; }

# No stage but the real-time soak takes longer, so that an interruption loses little.
PIECE_MINUTES=25
# Machines differ in speed, so exceeding an estimate is only reported. These limits stop a run that hangs.
# For the default stages together, and for any other stage or prerequisite:
LIMIT_SECONDS=5100
# What a long run may take beyond its estimate:
LONG_MARGIN_SECONDS=7200

# .config/nextest.toml lists the slow tests, which `make test` omits. The stage `waits` runs those that no other stage selects.
unselected_tests='not default()'

# test_stage NAME MINUTES NEEDS INPUTS PURPOSE FILTER: a stage of slow tests.
test_stage() {
    stage "$1" "$2" "binaries test-programs${3:+ $3}" "$4" "$5" "make test ARGS=\"--ignore-default-filter -E '$6'\""
    unselected_tests+=" and not $6"
}

# released COMMIT RELEASE
released() { prerequisite "build-$1" 15 "The binary of $2" "scripts/released.sh $1" "scripts/released.sh $1 --check"; }

# upgrade_stage COMMIT MINUTES INPUTS RELEASE
upgrade_stage() { test_stage "upgrade-$1" "$2" "build-$1" "$3" "Upgrade from $4" "test(/^upgrade::from_$1/)"; }

# vm_stage NAME MINUTES NEEDS INPUTS PURPOSE CHECKS
vm_stage() { stage "$1" "$2" "binaries${3:+ $3}" "vm $4" "$5" "make vm ARGS=\"$6\""; }

# replicated_stage NAME MINUTES NEEDS INPUTS PURPOSE ARGUMENTS: the sections come before the options.
replicated_stage() {
    local sections
    read -ra sections <<<"${6%% --*}"

    stage "$1" "$2" "binaries${3:+ $3}" "vm-replicated ${sections[*]/#/section-} $4" "$5" "make vm-replicated ARGS=\"$6\""
}

# guided_stage NAME INPUTS SUBJECT TARGET...: ten minutes for each target, two at a time.
guided_stage() {
    local targets=("${@:4}")
    local rounds=$(((${#targets[@]} + 1) / 2))

    stage "$1" $((10 * rounds + 1)) guided-fuzzer "fuzz-driver $2" "Coverage-guided fuzzing of $3" "make fuzz-guided SECONDS=600 TARGET=\"${targets[*]}\""
}

# The programs in the user's cache directory would not find the checkout's.
prerequisite binaries 15 "The release binaries" \
    ".ci/binaries.sh $(hash_of '' shipped)" ".ci/binaries.sh $(hash_of '' shipped) --check" \
    'export SKEIN_BIN=$PWD/.cache/binaries/skein TESTBED_BIN=$PWD/.cache/binaries/testbed SKEIN_CACHE=${SKEIN_CACHE:-$PWD/.cache}'
prerequisite test-programs 10 "The compiled tests" \
    'scripts/setup.sh test && scripts/build.sh --workspace --all-targets' 'compgen -G "${CARGO_TARGET_DIR:-target}/debug/build/testbed/*/out/cluster-*"'
prerequisite setup-programs 5 "Third-party programs" 'scripts/setup.sh programs' 'test -f .cache/programs/oidc/installed'
prerequisite setup-uml 15 "User Mode Linux" 'scripts/setup.sh uml' 'test -x .cache/uml/linux'
prerequisite package-arm64 20 "The package for arm64" 'scripts/setup.sh vm-arm64 arm64 package && ARCH=arm64 SKEIN_BIN= TESTBED_BIN= scripts/package.sh'
prerequisite simulators 10 "The simulators and the fuzzer" \
    'scripts/setup.sh && scripts/build.sh --profile sim --workspace --test sim --test simulator --test fuzz' 'test -d "${CARGO_TARGET_DIR:-target}/sim"'
prerequisite guided-fuzzer 10 "The coverage-guided fuzzer" 'make fuzz-guided SECONDS=1 TARGET=manifest' 'test -d target/fuzz'
released 1b41fc6 "the first release"
released ab0409d "cluster version 4"
released 469c8bf 0.2.0
released d64dd23 0.3.0
released 7deed22 0.4.0

stage lint 10 "" "" "Formatting, clippy, licenses, advisories and scripts" 'make lint'
stage test 25 "" "" "All tests except the slow ones" 'make test'

# The gate. Paths miss indirect effects, so each of its stages depends on all that is shipped.

first_gate_stage=${#stages[@]}

stage build 2 "binaries test-programs" shipped "The packages" 'make package ARCH='
stage stress 20 "binaries test-programs" "shipped cluster-tests" "The default cluster tests, six at a time" 'make stress'

upgrade_stage 7deed22 5 "shipped cluster-tests" 0.4.0
test_stage postgres 5 "" "shipped cluster-tests" "PostgreSQL loses no commit under faults, and its backups restore" 'test(/^workloads::postgres::/)'
test_stage nginx 3 "" "shipped cluster-tests" "nginx under load, through a rollout, a liveness kill and drains" \
    'test(/^workloads::termination::nginx::/)'
test_stage sabotage 2 "" "shipped cluster-tests" "The chaos checkers fail when they are sabotaged" 'test(sabotage_fails)'
test_stage programs 15 setup-programs "shipped cluster-tests program-tests peer-versions" \
    "Third-party programs, such as Helm, Traefik, BIND and Prometheus" 'test(/^programs::/)'
test_stage deploys 8 setup-programs "shipped cluster-tests peer-versions" \
    "Deploys and rollbacks keep their images and one writer, with Compose and PostgreSQL" 'test(/^deploys::/)'
test_stage updates 15 setup-programs "shipped cluster-tests peer-versions" \
    "A failed update of PostgreSQL's stack loses no row, with a fault in each phase" 'test(/^updates::/)'
test_stage deletions 12 setup-programs "shipped cluster-tests peer-versions" \
    "Deletions keep what is needed, latent faults are listed, and 100 versions fit on small disks" 'test(/^deletions::/)'
test_stage memory 3 "" "shipped cluster-tests" "Pods and builds that use too much memory are stopped, and the others are not" 'test(/^workloads::memory::/)'
test_stage clients-wait 6 setup-programs "shipped cluster-tests peer-versions" \
    "Clients wait through updates, drains and dead nodes, and Traefik keeps its view of the cluster" 'test(/^clients_wait::/)'
test_stage machines 8 setup-programs "shipped cluster-tests" \
    "Reboots, a witness, and a cluster's installation and removal over SSH" 'test(/^operations::(cluster_file|reboots|witness)::/)'
test_stage random-user-checks 4 setup-programs "shipped cluster-tests peer-versions" \
    "The random user's checks fail when they are sabotaged, and its earlier findings stay fixed" 'test(/^random_user::slow::/)'
# Keep this below the others of its kind.
stage waits 15 "binaries test-programs" "shipped cluster-tests" "All other slow tests, such as key rotation under faults and 257 nodes" \
    "make test ARGS=\"--ignore-default-filter -E '$unselected_tests and not test(/^upgrade::from_/)'\""

stage parity 5 binaries "shipped parity-tests peer-versions" "The API, compared with kube-apiserver" 'make parity'
stage parity-docker 3 binaries "shipped parity-tests peer-versions" "The Engine API, compared with Docker's daemon" 'make parity-docker'
stage clients 6 "binaries test-programs setup-programs" "shipped client-tests cluster-tests program-tests peer-versions" \
    "kubectl, client libraries and Docker's clients" 'make clients'
stage console 4 binaries "shipped console-tests" "The web console, in Chromium" 'make console-test'
stage rustdoc 4 test-programs "shipped rustdoc-script" "The documentation in the source builds without warnings, and its examples pass" 'make rustdoc'
stage clustered-etcd 8 binaries "shipped clustered-tests" "etcd through a kill, a partition and a drain" 'make clustered ARGS=etcd'

stage chaos 6 binaries shipped "The store's consistency under faults" 'make chaos-store PROFILE=dist SECONDS=300 SEED=$seed'
stage chaos-cluster 9 binaries shipped "Workloads, images, fencing and networks under all faults, with lost addresses" \
    'make chaos PROFILE=dist MINUTES=8 SEED=$seed ARGS="--second-interface --remove-address"'
stage chaos-overload 8 binaries shipped "The same with slow CPUs, beside a client that floods the API" \
    'make chaos PROFILE=dist MINUTES=7 SEED=$seed ARGS="--slow-cpu --greedy-client"'
stage random-user 13 binaries shipped "New sequences of ordinary commands lose no version, configuration or data" '
    make random-user PROFILE=dist MINUTES=6 SEED=$seed ARGS="--shorten 5"
    make random-user PROFILE=dist MINUTES=4 SEED=$((seed + 1000)) ARGS="--shorten 5 --faults"'
stage soak 20 binaries shipped "No resource grows under steady churn, with shortened retention" \
    'make soak PROFILE=dist HOURS=0.3 ARGS=--short-timers'

stage cgroup2 20 "binaries test-programs setup-uml" "shipped kernel-tests cluster-tests uml" \
    "The kernel tests and selected cluster tests on cgroup v2" '
    make test-cgroup2 ROOT_TESTS="binary(kernel) | binary(hosts)" ARGS="--run-ignored all"
    make test-cgroup2 ARGS="$(sed /^#/d testbed/uml/cluster-tests.txt | xargs)"'

vm_stage vm-upgrade-previous 14 build-7deed22 "shipped vm-upgrade" \
    "An upgrade from 0.4.0 during a key rotation, with a backup, and that release's CLI and examples" upgrade-previous
vm_stage vm-lifecycle 15 "" "shipped vm-encryption" "Debian 12: the README's example, the unit, shutdown, power loss, encryption and removal" \
    "example unit shutdown plug encrypt removal"
replicated_stage vm-volumes 25 build-7deed22 shipped "Replicated volumes on Debian 13's kernel: upgrade, faults, flushes, damage and backups" \
    'upgrade faults flushes damage backups --faults 6 --backups 2 --seed $seed --system minimal-13'
vm_stage vm-workstation 20 "" "shipped vm-hosts setup" "Debian 13: the demo beside Docker, AppArmor, a second disk; and takeover by the package" \
    "demo host volumes takeover"

group gate "${stages[@]:first_gate_stage}"
add_inputs make-targets gate

# Standing evidence, which lasts until its own inputs change.

stage client 15 "test-programs setup-programs" client "The client-only build, on Linux" '
    scripts/setup.sh test check
    scripts/client.sh linux
    SKEIN_CLIENT_BIN=$PWD/target/client/debug/skein \
        make test ARGS="--ignore-default-filter -E \"test(/^(security::remote_builds|operations::cluster_file)::/)\""'
stage client-macos 6 "" client "The client-only build is type-checked for macOS" 'scripts/setup.sh check && scripts/client.sh macos'

upgrade_stage 1b41fc6 5 "formats upgrade-tests" "the first release"
upgrade_stage ab0409d 5 "formats upgrade-tests" "cluster version 4"
upgrade_stage 469c8bf 10 "formats upgrade-tests" 0.2.0
upgrade_stage d64dd23 10 "formats upgrade-tests" 0.3.0

stage clustered-redis 8 binaries "fencing clustered-tests" "Redis Sentinel through a kill, a partition and a drain" 'make clustered ARGS=redis-sentinel'
stage clustered-patroni 9 binaries "fencing clustered-tests" "Patroni through a kill, a partition and a drain" 'make clustered ARGS=patroni'
stage soak-real-time 152 binaries "retention soak-tests" "No resource grows under steady churn, with the real retention" \
    'make soak PROFILE=dist HOURS=2.5'

for part in 1 2 3; do
    stage "chaos-store-$part" 22 binaries store "The store's consistency under faults, on five nodes: part $part of an hour" \
        'make chaos-store PROFILE=dist SECONDS=1200 HOSTS=5 SEED=$seed'
done

stage seeds 10 simulators "store store-simulator" "New seeds of the Raft simulator" 'make sim SEEDS=1500 FROM=$seed'
for part in 1 2; do
    stage "seeds-cluster-$part" 20 simulators "store cores control" "New seeds of the cluster simulator: part $part of 2" \
        'make sim-cluster SEEDS=1000 FROM=$seed'
done
stage seeds-cluster-planted 10 simulators "store cores control" "Random runs of the cluster simulator find its planted bugs" \
    'scripts/cargo-test.sh --profile sim --workspace --test simulator -- --ignored random_runs_find_every_bug'
stage seeds-cluster-large 20 simulators "store cores control" "The cluster simulator with 250 nodes" 'make sim-cluster NODES=250 SEEDS=3 FROM=$seed'
stage seeds-replicated 10 "" replication-rules "More seeds of the simulation of replicated volumes" '
    scripts/setup.sh
    SKEIN_SIM_SEEDS=30000 scripts/cargo-test.sh --profile sim -p control --lib replication::simulation'
stage seeds-fencing 5 "" fencing "More seeds of the simulation of fencing" '
    scripts/setup.sh
    SKEIN_FENCING_SEEDS=300 scripts/cargo-test.sh --profile sim -p control --lib tests::fencing_simulation'

stage fuzz-1 16 simulators "fuzz-driver fuzz-targets api-parsers stream-parsers file-parsers" "Fuzzing of every decoder" \
    'make fuzz SECONDS=915 SEED=$seed'
guided_stage fuzz-guided-api api-parsers "manifests and protobuf" manifest protobuf
guided_stage fuzz-guided-streams stream-parsers "SPDY and HTTP framing" spdy http-framing
guided_stage fuzz-guided-files file-parsers "Dockerfiles, scenarios, Compose files and their variables" \
    dockerfile scenario compose-file compose-variables
guided_stage fuzz-guided-objects object-parsers "patches, CEL, templates and settings" patch admission-cel stack-template user-settings
guided_stage fuzz-guided-credentials credential-parsers "signing requests, OpenID Connect and registry logins" \
    signing-request id-token provider-document registry-login
guided_stage fuzz-guided-routes route-parsers "Ingresses, Gateways and their requests" ingress-annotations lent-paths gateway-rule ingress-request
guided_stage fuzz-guided-responses response-parsers "what DNS servers, providers, members and a node's tools send" \
    dns-response floating-addresses gossip-envelope system-output
guided_stage fuzz-guided-node node-parsers "CDI files, cluster files and image archives" cdi-file cluster-file user-archive

vm_stage vm-upgrade 10 build-1b41fc6 "formats vm-upgrade" "skein upgrade and its rollback, under systemd" upgrade
vm_stage vm-upgrade-data 10 build-ab0409d "formats vm-upgrade" "An upgrade under load, and a power loss" upgrade-data
vm_stage vm-upgrade-features 15 build-469c8bf "formats vm-upgrade" "New features on an upgraded cluster's data" upgrade-features
vm_stage vm-upgrade-rotation 14 build-d64dd23 "formats vm-upgrade" "An upgrade from 0.3.0 during a key rotation" upgrade-rotation
stage rpm 2 binaries "packaging rpm-tests" "Installation, upgrade and removal of the .rpm, in a scratch root" \
    'make package ARCH= && scripts/setup.sh demo && scripts/rpm-test.sh'
stage vagrant 12 binaries "vagrant packaging" "Vagrant with libvirt: three machines form a cluster, and one loses power" 'make box && testbed/vm/vagrant.sh'
vm_stage vm-package 5 "" packaging "Installation and removal of the package" "takeover removal"
vm_stage vm-cluster 20 "" "packaging runtime" "The README's example, devices, memory, drills, shutdown and power loss" \
    "example doctor devices memory swap unit network drills shutdown plug reset"
vm_stage vm-pressure 8 "" "runtime pressure" "Leaks and a large build on a leader with 1 GiB, and a full connection table" "pressure connections"
vm_stage vm-nfs 10 "" "nfs vm-nfs" "NFS volumes, with an outage of the server" nfs
vm_stage vm-encryption 22 "" "encryption vm-encryption" "WireGuard between nodes, with packet captures" encryption
vm_stage vm-debian13 5 "" "packaging vm-hosts" "Debian 13 with NetworkManager and systemd-resolved" debian13
vm_stage vm-selinux 25 "" "packaging rules vm-selinux" "Debian 13 with SELinux enforcing and firewalld, saved rules at boot, and a reboot" selinux
vm_stage vm-arm64 20 package-arm64 "architecture vm-hosts" "A cluster of amd64 and arm64" arm64
vm_stage vm-hosts 20 "" "packaging setup runtime vm-hosts" "No systemd, AppArmor, a second disk, Docker and crun" "minimal host volumes docker kubelet"

replicated_stage vm-replicated 6 "" replication "Replicated volumes: PostgreSQL under ten faults, on Debian 12's kernel" 'faults --faults 10 --seed $seed'
for part in 1 2; do
    replicated_stage "vm-replicated-13-$part" 18 "" replication "The same on Debian 13's kernel: part $part of 50 faults" \
        "faults --faults $((25 * part)) --first-fault $((25 * part - 24)) --seed \$seed --system minimal-13"
done
stage vm-replicated-kernels 15 binaries "vm-replicated section-flushes replication" "Replicated volumes: no flush hangs on three kernels" \
    'for system in minimal minimal-13 minimal-unstable; do make vm-replicated ARGS="flushes --system $system"; done'
replicated_stage vm-replicated-health 15 "" replication "Replicated volumes: damage, lasting faults, sharing and a slow link" \
    "damage lasting shared slow-link --system minimal-13"
replicated_stage vm-replicated-checks 15 build-d64dd23 replication "Replicated volumes: an upgrade from 0.3.0, verification, full and hanging disks" \
    "upgrade verify disks --from 0.3.0 --system minimal-13"
replicated_stage vm-replicated-commands 15 "" replication "Replicated volumes: commands and maintenance" "commands maintenance"
replicated_stage vm-replicated-restores 10 "" "replication backups" "Restores of replicated volumes" "restores --system minimal-13"
for part in 1 2; do
    replicated_stage "vm-replicated-backups-$part" 20 "" "replication backups" "Ten backups of PostgreSQL under load: part $part of 2" \
        "backups --backups 10 --system minimal-13"
done
replicated_stage vm-replicated-stack 10 "" "replication stacks" "Replicated volumes: a stack" "stack --system debian-12"
replicated_stage vm-replicated-waiting 15 "" "replication stacks holds" \
    "A highly available stack: no GET fails through a deploy, drains and power cuts" "waiting --system minimal-13"
replicated_stage vm-replicated-updates 20 "" "replication backups updates" \
    "Failed updates of PostgreSQL are rolled back through power cuts, and lose no commit" "updates --system minimal-13"
replicated_stage vm-replicated-broker 25 "" "replication stacks" "RabbitMQ with ./data keeps its confirmed messages through a power cut" \
    "broker --system minimal-13"
replicated_stage vm-replicated-systemd 10 "" "replication packaging" "Replicated volumes: upgrade and shutdown" systemd
replicated_stage vm-replicated-rest 20 "" replication "Replicated volumes: scale, speed and lifecycle" "many large speed lifecycle"
stage vm-reboots 20 binaries "vm-replicated section-reboots reboots" "Debian 13: installation over SSH, then reboots in turn under a web service and PostgreSQL" \
    'make package ARCH= && make vm-replicated ARGS="reboots --system debian-13"'
stage vm-fleet 22 "binaries build-7deed22" "vm-replicated section-fleet fleet" \
    "From a laptop: install 0.4.0, upgrade, replace a dead machine and retire another, under a writer" \
    'make package ARCH= && make vm-replicated ARGS=fleet'

for shard in {1..8}; do
    stage "cgroup2-$shard" 20 "binaries test-programs setup-uml" "cgroups uml" "The kernel and cluster tests on cgroup v2: part $shard of 8" \
        "make test-cgroup2 SHARD=$shard/8"
done
vm_stage vm-cgroup2-runtime 18 test-programs "runtime kernel-tests vm-hosts" \
    "The kernel tests of containers and images on Debian 13's kernel, with AppArmor" cgroup2-runtime
vm_stage vm-cgroup2-netfabric 20 test-programs "netlink kernel-tests vm-hosts" \
    "The kernel tests of networking on Debian 13's kernel, with WireGuard" cgroup2-netfabric

# The parts of the gate.
group slow upgrade-7deed22 postgres deploys updates deletions machines memory nginx sabotage random-user-checks waits
group peers parity parity-docker clients console rustdoc
group vm-systemd vm-upgrade-previous vm-lifecycle

# Stages that run in several pieces.
group clustered clustered-etcd clustered-redis clustered-patroni
group chaos-store chaos-store-{1,2,3}
group seeds-cluster seeds-cluster-1 seeds-cluster-2 seeds-cluster-planted
group fuzz-guided fuzz-guided-{api,streams,files,objects,credentials,routes,responses,node}
group vm-replicated-13 vm-replicated-13-1 vm-replicated-13-2
group vm-replicated-backups vm-replicated-restores vm-replicated-backups-1 vm-replicated-backups-2
group vm-cgroup2 vm-workstation cgroup2
group vm-cgroup2-kernel vm-cgroup2-runtime vm-cgroup2-netfabric

# Other names of a stage.
group chaos-addresses chaos-cluster
group fuzz-2 fuzz-1
