# The named sets of files on which the stages of .ci/stages.sh depend. A change to one of them makes those stages stale.
#
#   inputs NAME PATH...
#
# A path is a file or a directory. It may have one `*`, which also matches slashes. A path that starts with `:!` is excluded from its set.
# shellcheck shell=bash

without_tests=(':!*/tests/*' ':!*tests.rs')

# All that goes into the release binaries and their packages, except the manual.
inputs shipped Cargo.toml Cargo.lock rust-toolchain.toml agent cli crates netfabric raft-store packaging examples \
    testbed/Cargo.toml testbed/src testbed/vm/{image,minimal}.sh scripts/{install,package,release,rpm,static-pie,target}.sh "${without_tests[@]}"

# The tests themselves.
inputs make-targets Makefile
inputs cluster-tests testbed/tests testbed/released .config/nextest.toml scripts/test.sh
inputs kernel-tests crates/images/tests crates/runtime/tests netfabric/tests
inputs store-simulator raft-store/tests/sim
inputs parity-tests testbed/parity ':!*.md'
inputs client-tests testbed/clients
inputs console-tests cli/console/tests scripts/console-test.sh
inputs program-tests testbed/programs
inputs peer-versions scripts/setup/tools.sh
inputs clustered-tests testbed/clustered examples/clustered
inputs soak-tests 'testbed/src/soak*'
inputs uml testbed/uml
inputs vm testbed/vm/{assertions,checks,image,machines}.sh
inputs vm-upgrade 'testbed/vm/upgrade*'
inputs vm-hosts testbed/vm/{cgroup2,docker,host,kubelet,minimal,minimal-check,systems,volumes,workstation}.sh testbed/uml/cluster-tests.txt
inputs vm-encryption testbed/vm/encryption.sh
inputs vm-nfs testbed/vm/nfs.sh
inputs vm-selinux testbed/vm/selinux.sh
inputs vagrant Vagrantfile testbed/vm/{box,image,vagrant}.sh
inputs rpm-tests scripts/rpm-test.sh scripts/rpm.sh
inputs rustdoc-script scripts/rustdoc.sh
inputs upgrade-tests 'testbed/tests/cluster/upgrade*'

# section NAME FILE...: a section of `make vm-replicated`, with the other sections that it imports. A change to it leaves the rest valid.
without_sections=()
section() {
    local names=("${@:2}")
    local paths=("${names[@]/#/testbed/vm/replicated/}")

    inputs "section-$1" "${paths[@]}"
    without_sections+=("${paths[@]/#/:!}")
}

section backups backups.py
section broker broker.py broker_image.py broker-project stack.py commands.py
section commands commands.py
section damage health.py commands.py
section disks disks.py health.py commands.py
section faults faults.py
section fleet fleet.py fleet_packages.py installation.py upgrade.py
section flushes flushes.py
section large scale.py
section lasting health.py commands.py
section lifecycle lifecycle.py
section maintenance maintenance.py
section many scale.py
section reboots reboots.py installation.py
section restores restores.py lifecycle.py
section shared sharing.py
section slow-link sharing.py
section speed speed.py
section stack stack.py shop commands.py
section systemd systemd.py
section updates updates.py commands.py
section upgrade upgrade.py
section verify verification.py health.py commands.py
section waiting waiting.py notes commands.py
inputs vm-replicated testbed/vm/replicated testbed/vm/{image,minimal}.sh "${without_sections[@]}"

# The parts of the product that the standing stages depend on.
inputs store raft-store "${without_tests[@]}"
inputs cores agent/cores
inputs control crates/control
inputs replication-rules 'crates/control/src/replication*' 'crates/api/src/replication*'
inputs replication 'agent/storage/src/replication*' 'crates/control/src/replication*' 'crates/control/src/volumes/replicated*' \
    'crates/api/src/replication*' agent/disks/src/volumes/replicated.rs agent/network/src/network/replication.rs "${without_tests[@]}"
inputs backups 'agent/storage/src/backups*' "${without_tests[@]}"
inputs stacks 'crates/docker-compat/src/stack*' "${without_tests[@]}"
inputs updates 'crates/control/src/stack_updates*' 'agent/operations/src/stack_updates*' agent/network/src/network/seclusion.rs "${without_tests[@]}"
inputs fencing 'crates/control/src/fencing*' agent/pods/src/pods/fencing.rs cli/commands/src/commands/cluster/drain.rs
inputs formats crates/control/src/features.rs raft-store/src/{codec,version,wire}.rs agent/cluster/src/mesh/wire.rs \
    crates/portable/src/codec.rs 'cli/commands/src/commands/cluster/upgrade*'
inputs packaging packaging scripts/install.sh scripts/package.sh
inputs setup scripts/setup.sh scripts/setup ':!scripts/setup/test.sh'
inputs runtime crates/runtime "${without_tests[@]}"
inputs pressure 'agent/*/memory.rs' '*/connection_table.rs' testbed/src/cluster/full_memory.rs testbed/vm/pressure.sh
inputs holds '*/holds.rs' 'agent/network/src/network/holds/*' agent/network/src/network/{departures,draining,held_connections}.rs \
    netfabric/src/kernel/connections.rs "${without_tests[@]}"
inputs cgroups 'crates/runtime/src/cgroup*' testbed/src/testbed/cgroups.rs
inputs netlink 'netfabric/src/kernel*'
inputs rules 'netfabric/src/table*' 'netfabric/src/firewall*'
inputs encryption 'netfabric/src/encryption*' netfabric/src/kernel/wireguard.rs 'agent/network/src/network/encryption*' \
    'agent/members/src/members/encryption*'
inputs nfs '*/nfs.rs' crates/api/src/nfs "${without_tests[@]}"
inputs architecture '*/sys.rs' crates/runtime/src/bundle/seccomp.rs Cargo.lock scripts/{release,static-pie}.sh scripts/setup/toolchain.sh
inputs reboots 'agent/operations/src/reboot*' 'cli/commands/src/commands/cluster/document*' "${without_tests[@]}"
inputs fleet '*/obstacles.rs' crates/control/src/obstacles '*/witness.rs' 'cli/commands/src/commands/cluster/'{document,drain,upgrade}'*' packaging "${without_tests[@]}"
inputs client Cargo.toml cli/Cargo.toml cli/commands/Cargo.toml cli/src/main.rs crates/portable 'cli/commands/src/platform*' scripts/client.sh
inputs retention '*retention.rs' '*/garbage.rs' agent/disks/src/images/retention "${without_tests[@]}"
# A new input in the corpus leaves the results valid, because `make test` checks it.
inputs fuzz-driver testbed/fuzz scripts/fuzz-guided.sh ':!testbed/fuzz/corpus'
inputs fuzz-targets '*/fuzzing.rs' '*codec.rs' '*/wire.rs'
inputs api-parsers 'crates/api/src/document*' 'crates/api/src/manifest*' 'crates/api/src/protobuf*'
inputs stream-parsers 'agent/server/src/server/pod_streams/spdy*' crates/ingress/src/framing.rs
inputs file-parsers 'crates/images/src/dockerfile*' crates/scenario/src/document.rs 'cli/commands/src/commands/docker/stack/upload*'
inputs object-parsers 'crates/api/src/patch*' 'crates/api/src/stacks*' 'crates/api/src/nfs*' crates/api/src/{go_template,hold}.rs crates/api/src/devices/sharing.rs \
    crates/api/src/skein_v1/{endpoint,reboots/window}.rs 'crates/custom-resources/src/rules*' 'crates/custom-resources/src/policies*' \
    crates/docker-compat/src/{create/update,detach_keys,devices,driver,stack/availability}.rs agent/server/src/fuzzing/settings.rs "${without_tests[@]}"
inputs credential-parsers crates/portable/src/certificates.rs 'agent/objects/src/access/oidc*' crates/images/src/registry/logins.rs "${without_tests[@]}"
inputs route-parsers 'crates/ingress/src/ingresses*' 'crates/ingress/src/gateway*' 'crates/ingress/src/fuzzing*' crates/ingress/src/{cors,origin,template}.rs \
    crates/api/src/ingress/loans.rs "${without_tests[@]}"
inputs response-parsers 'crates/ingress/src/acme/dns*' agent/network/src/network/providers/protocol.rs agent/cluster/src/mesh/wire.rs \
    agent/storage/src/replication/status.rs agent/operations/src/problems/listeners.rs agent/server/src/server/docker_api/top.rs \
    netfabric/src/{docker,firewall/tracking}.rs "${without_tests[@]}"
inputs node-parsers 'crates/runtime/src/cdi*' cli/commands/src/commands/cluster/document/file.rs 'crates/images/src/store/archive*' "${without_tests[@]}"
