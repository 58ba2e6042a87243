# The checks of checks.sh that upgrade a cluster of 0.3.0 or 0.4.0 with a stack, a Gateway, a replicated volume, a backup and an
# unfinished key rotation, and then use that release's CLI and examples on it. They build on upgrade.sh and upgrade-features.sh.
# shellcheck shell=bash disable=SC2154,SC2016,SC2317

check_upgrade-rotation() { upgrade_during_rotation d64dd23 0.3.0; }
check_upgrade-previous() { upgrade_during_rotation 7deed22 0.4.0; }

# upgrade_during_rotation COMMIT VERSION
upgrade_during_rotation() {
    local release_commit=$1 release_version=$2
    local before running backup

    unpack_release "$release_commit"
    cluster install_release
    upgrade_workloads
    deploy_stack
    create_gateway
    create_ledger
    create_backup
    within 60 "the rotation reaches its overlap" quietly 1 "skein cluster rotate --timeout ${PATIENCE}m"
    within 60 "everything answers" previous_inventory >/dev/null
    before=$(previous_inventory)

    running=$(processes)
    upgrade_under_load 8
    is_intact "the upgrade" previous_inventory "$before"
    with_old_cli is_intact "the upgrade, for the old CLI" previous_inventory "$before"

    # The old CLI takes a secret that a rotation has encrypted again for changed. `upgrade::from_7deed22` deploys with it.
    quietly 1 skein stack deploy -c compose.yaml --wait office
    expect "$check: containers after the stack was deployed again" "$(processes)" "$running"

    finish_rotation
    quietly 1 skein stack deploy -c compose.yaml --wait office
    is_intact "the rotation" previous_inventory "$before"
    expect "$check: containers after the rotation" "$(processes)" "$running"

    for n in 1 2 3; do on $n sync; done
    cut_all_power
    is_intact "a power loss" previous_inventory "$before"

    restore_backup
    with_old_cli run_old_examples
}

# with_old_cli FUNCTION [ARGUMENT]…: runs it with the release's binary as `skein`. install_release has left that on each machine.
with_old_cli() (
    on() { testbed shell "host$1" bash -c "mkdir -p ~/release; ln -sf ~/old ~/release/skein; PATH=~/release:\$PATH; ${*:2}"; }

    expect "$check: the old CLI" "$(on 1 skein --version </dev/null)" "skein $release_version"
    "$@"
)

# define_gateway_kind KIND PLURAL SCOPE
define_gateway_kind() {
    apply <<YAML
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $2.gateway.networking.k8s.io, annotations: {api-approved.kubernetes.io: unapproved}}
spec:
  group: gateway.networking.k8s.io
  scope: $3
  names: {kind: $1, plural: $2}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
YAML
}

create_gateway() {
    define_gateway_kind GatewayClass gatewayclasses Cluster
    define_gateway_kind Gateway gateways Namespaced
    define_gateway_kind HTTPRoute httproutes Namespaced

    apply <<'YAML'
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: skein
  listeners: [{name: http, protocol: HTTP, port: 80, hostname: gate.test}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: gate}
spec:
  parentRefs: [{name: edge}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
YAML
}

# A container with a replicated volume.
create_ledger() {
    within 60 "the volume is created" quietly 1 'skein volume inspect ledger || skein volume create --driver replicated --opt size=64M ledger'
    within 90 "the container runs" quietly 1 'skein start ledger || skein run -d --name ledger --reschedule --restart always -v ledger:/data built:1 sleep 1000000'
    within 60 "its data is written" quietly 1 "skein exec ledger sh -c 'head -c 1000000 /dev/urandom | busybox dd of=/data/file conv=fsync'"
}

# Sets `backup` to its ID.
create_backup() {
    local n
    for n in 1 2 3; do on $n 'install /dev/stdin /usr/local/bin/restic' <"$(command -v restic)"; done

    quietly 1 'echo password | skein backup configure --repository /srv/backups --node host1 --password-file - --every off'
    within 120 "a backup is complete" quietly 1 skein backup create
    backup=$(grep -o '[0-9]\+-[0-9]\+-[0-9a-f]\+' "$work/said" | sed -n 1p)
}

# The backup is from before the upgrade and the rotation. It has a stack's local volume, and a replicated one.
restore_backup() {
    local contents='set -eo pipefail; skein exec ledger cat /data/file | cksum; skein exec deployment/office-notes -- cat /notes/index.html'
    local saved

    saved=$(on 1 "$contents" </dev/null)
    quietly 1 "skein exec ledger sh -c 'echo later >/data/file' && skein exec deployment/office-notes -- sh -c 'echo later >/notes/index.html'"

    quietly 1 "skein backup check --all"
    quietly 1 "skein volume restore --yes --backup $backup office_notes"
    quietly 1 "skein stop ledger && skein volume restore --yes --backup $backup ledger && skein start ledger"
    says "$check: the volumes from the release's backup" "$saved" 1 "$contents"
}

previous_inventory() {
    local n

    inventory || return
    old_kubectl get gateways,httproutes -o json | jq -ec '.items[] | [.kind, .metadata.uid, .metadata.generation, .spec]' || return
    on 1 'set -eo pipefail
        skein stack ls | grep -ow office
        skein exec deployment/office-notes -- cat /run/secrets/password
        skein exec ledger cat /data/file | cksum
        skein volume ls | grep -w ledger | grep -ow Healthy' </dev/null || return

    for n in 1 2 3; do
        testbed shell outside curl -sSf -m 5 "http://$(address $n):30081" || return
        testbed shell outside curl -sSf -m 5 --header 'Host: gate.test' "http://$(address $n)" || return
    done
}

# Replaces the kubeconfig too, which is from before the rotation.
finish_rotation() {
    expect "$check: the rotation after the upgrade" \
        "$(on 1 skein cluster rotate --status </dev/null | grep -o 'the old ones are still accepted')" "the old ones are still accepted"

    quietly 1 "skein cluster rotate --finish --timeout ${PATIENCE}m"
    expect "$check: the old kubeconfig after the rotation" "$(refusal old_kubectl get service web | grep -om1 'unknown authority')" "unknown authority"

    on 1 skein kubeconfig >"$work/kubeconfig"
}

run_old_examples() {
    local readme_commands

    git archive "$release_commit" examples | on 1 tar -x
    # No registry can be reached from here, and the example stack needs the port of `files`.
    quietly 1 'skein tag busybox:1 busybox:1.37 && skein rm -f files'

    readme_commands=$(git show "$release_commit:README.md" | sed -n '/^cd .*examples\/hello/,/^curl/p' | sed 's|/usr/share/skein/||')
    quietly 1 "set -e; $readme_commands"
    expect "$check: the README's example" "$(grep -o 'hello from hello' "$work/said")" "hello from hello"
    quietly 1 skein delete -f examples/hello/hello.yaml

    # These need images that the machines lack, or have a budget that emulation exceeds.
    quietly 1 'set -e; cd examples
        for file in scenarios/apps/*.yaml replicated-postgres/{postgres,client}.yaml stack/manifests.yaml; do
            skein apply --dry-run=server -f $file
        done
        skein chaos enable
        skein chaos run drills/kill-leader.yaml --dry-run'
    ok "$check: the other manifests and the drill are accepted"

    quietly 1 'cd examples/stack && skein label node host1 storage=true && skein stack deploy -c compose.yaml --wait tally'
    says "$check: the example stack" records: 1 "curl -sf -m 10 http://$(address 2):8080 | grep '^records: [1-9]' | grep -o records:"
}
