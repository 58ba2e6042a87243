# The check of checks.sh that upgrades a cluster of 0.2.0 with a stack, a custom resource and encryption, and then uses
# the features of 0.3.0 on its data. It builds on upgrade.sh.
# shellcheck shell=bash disable=SC2154,SC2016

check_upgrade-features() {
    local before data_before
    unpack_release 469c8bf
    cluster install_release
    within 60 "encryption is on" quietly 1 "skein cluster encryption on --timeout $((60 * PATIENCE))"
    upgrade_workloads
    deploy_stack
    create_custom_resource
    within 60 "everything answers" feature_inventory >/dev/null
    before=$(feature_inventory)

    upgrade_under_load 7
    is_intact "the upgrade" feature_inventory "$before"
    expect "$check: the custom resource's rule" \
        "$(refusal old_kubectl patch widget one --type merge -p '{"spec": {"size": 11}}' | grep -o 'too large')" "too large"

    # A conversion replaces the claim and its volume, so only their contents stay the same.
    data_before=$(on 1 'set -o pipefail; skein exec db-0 -- cat /data/file | cksum' </dev/null)
    quietly 1 skein volume convert data-db-0 --class replicated --size 64M
    says "$check: the data after the conversion" "$data_before" 1 'skein exec db-0 -- cat /data/file | cksum'
    has_two_copies "the conversion"
    before=$(feature_inventory)

    rotate_all_keys
    is_intact "the rotation" feature_inventory "$before"

    quietly 1 "skein exec db-0 -- sh -c 'echo synced | busybox dd of=/data/last conv=fsync'"
    cut_all_power
    is_intact "a power loss" feature_inventory "$before"
    says "$check: the last write before the power loss" synced 1 'skein exec db-0 -- cat /data/last'
    has_two_copies "a power loss"
}

deploy_stack() {
    on 1 'install /dev/stdin /usr/local/bin/docker-compose' <.cache/compose/bin/docker-compose
    on 1 "echo $RANDOM >password; cat >compose.yaml" <<'YAML'
services:
  notes:
    image: built:1
    command: [httpd, -f, -p, '80', -h, /notes]
    ports: ['30081:80']
    volumes: ['notes:/notes']
    secrets: [password]
volumes: {notes: {}}
secrets: {password: {file: password}}
YAML
    within 90 "the stack runs" quietly 1 skein stack deploy -c compose.yaml --wait office
    quietly 1 "skein exec deployment/office-notes -- sh -c 'echo $RANDOM >/notes/index.html'"
}

create_custom_resource() {
    apply <<'YAML'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets, singular: widget}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties: {size: {type: integer}}
              x-kubernetes-validations: [{rule: self.size <= 10, message: too large}]
YAML
    apply <<<'{apiVersion: example.com/v1, kind: Widget, metadata: {name: one}, spec: {size: 7}}'
}

feature_inventory() {
    local n
    inventory || return
    old_kubectl get widget one -o json | jq -ec '[.metadata.uid, .metadata.generation, .spec]' || return
    on 1 'set -eo pipefail
        skein stack ls | grep -ow office
        skein exec deployment/office-notes -- cat /run/secrets/password
        skein cluster encryption status | grep -ow "is on"' </dev/null || return

    for n in 1 2 3; do
        testbed shell outside curl -sSf -m 5 "http://$(address $n):30081" || return
    done
}

# has_two_copies AFTER_WHAT
has_two_copies() { says "$check: the replicated volume after $1" Healthy 1 'skein volume ls | grep data-db-0 | grep -ow Healthy'; }

# Replaces the kubeconfig too.
rotate_all_keys() {
    local running
    running=$(processes)

    quietly 1 "skein cluster encryption rotate --timeout $((60 * PATIENCE))"
    quietly 1 "skein cluster rotate --timeout ${PATIENCE}m"
    expect "$check: the old kubeconfig during the overlap" "$(old_kubectl get service web -o name)" service/web

    quietly 1 "skein cluster rotate --finish --timeout ${PATIENCE}m"
    expect "$check: the old kubeconfig after the rotation" "$(refusal old_kubectl get service web | grep -om1 'unknown authority')" "unknown authority"
    expect "$check: containers after the rotation" "$(processes)" "$running"

    on 1 skein kubeconfig >"$work/kubeconfig"
}
