# The check of checks.sh that upgrades a cluster in use, with the released binary's own `skein upgrade`.
# shellcheck shell=bash disable=SC2154,SC2016,SC2317

check_upgrade-data() {
    local before
    unpack_release ab0409d
    cluster install_release
    upgrade_workloads
    before=$(inventory)

    upgrade_under_load 6
    is_intact "the upgrade" inventory "$before"

    for n in 1 2 3; do on $n sync; done
    cut_all_power
    is_intact "a power loss" inventory "$before"
    expect "$check: an old image in a new container" "$(on 3 'skein run --rm built:1 cat /built' </dev/null)" layer
}

# upgrade_under_load CONTAINERS: none of them may restart, and no request may fail.
upgrade_under_load() {
    local running client newest requests=$work/requests
    running=$(processes)
    expect "$check: containers before" "$(wc -w <<<"$running")" "$1"

    testbed shell outside sh -c 'echo $$ >"$0"; while :; do curl -s -m 30 "$1" || echo "curl-exit-$?-at-$(date +%T)"; sleep 0.2; done' \
        "$work/client.pid" "http://$(address 3):30080" >"$requests" 2>/dev/null </dev/null &
    client=$!

    give 1 target/dist/skein_*.deb
    quietly 1 'skein upgrade skein_*.deb'
    newest=$(sed -n 's/^pub const NEWEST: Version = Version(\([0-9]*\));$/\1/p' raft-store/src/version.rs)
    says "$check: the cluster version" "${newest:?}" 1 'skein cluster status | sed -n "s/^Version: *\([0-9]*\).*/\1/p"'

    kill "$(cat "$work/client.pid")"
    wait $client || true
    expect "$check: responses to $(wc -l <"$requests") requests meanwhile" "$(sort -u "$requests" | xargs)" here
    expect "$check: containers after" "$(processes)" "$running"
    expect "$check: restarts" "$(old_kubectl get pods -o json | jq '[.items[].status.containerStatuses[].restartCount] | add')" 0
}

cut_all_power() {
    local n
    for n in 1 2 3; do pull_the_plug $n; done
    power_on_all
}

# Puts a release's binary, installer and unit into $work.
unpack_release() {
    # Under emulation, the releases often lose their leader, and the write in progress with it. The set-up retries.
    # shellcheck disable=SC2034
    apply_seconds=60
    scripts/released.sh "$1"
    strip -o "$work/old" ".cache/released/$1/skein"
    git archive "$1" scripts/install.sh packaging/skein.service | tar -x -C "$work" --strip-components=1
}

install_release() {
    tar -c -C "$work" old install.sh skein.service | on "$1" tar -x
    quietly "$1" 'bash install.sh old skein.service'
    within 30 "the agent listens" on "$1" test -S /run/skein/agent.sock
}

old_kubectl() { testbed shell outside "$kubectl" --kubeconfig "$work/kubeconfig" --cache-dir "$work/kube" --request-timeout 20s "$@" </dev/null; }

# Adds a built image, a container with a volume, a StatefulSet with claims, a Secret and an Ingress with TLS to `web`.
upgrade_workloads() {
    kubectl=$(PATH=.cache/tools/bin:$PATH command -v kubectl | xargs realpath)
    on 1 skein kubeconfig >"$work/kubeconfig"
    within 90 "the image is built" quietly 1 'mkdir -p context; printf "FROM busybox:1\nRUN echo layer >/built\n" >context/Dockerfile; skein build -t built:1 context'
    within 90 "the container runs" quietly 2 'skein start files || skein run -d --name files --restart always -v files:/www -p 8080:80 built:1 httpd -f -p 80 -h /www'
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop.test -addext subjectAltName=DNS:shop.test \
        -keyout "$work/tls.key" -out "$work/tls.crt" 2>/dev/null
    old_kubectl create secret tls shop --cert "$work/tls.crt" --key "$work/tls.key" --dry-run=client -o yaml | apply
    old_kubectl create ingress shop --rule 'shop.test/*=web:80,tls=shop' --dry-run=client -o yaml | apply
    apply <<'YAML'
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers: [{name: c, image: 'built:1', command: [sleep, '1000000'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
YAML
    started db-0 90
    started db-1 90
    quietly 1 "set -e; skein exec files sh -c 'echo $RANDOM >/www/index.html'
        for pod in db-0 db-1; do skein exec \$pod -- sh -c 'head -c 1000000 /dev/urandom >/data/file'; done"
    within 60 "everything answers" inventory >/dev/null
}

processes() { for n in 1 2 3; do on $n 'pgrep -f "^(httpd|sleep 1000000)" -P "$(pgrep -d, skein)" | sed "s/^/$HOSTNAME:/"'; done | xargs; }

# What a script that was written for the release sees. Fails if any part of it does.
inventory() {
    local n
    on 1 'set -eo pipefail
        skein images --no-trunc --format "{{.Repository}}:{{.Tag}} {{.ID}}" | sort
        skein ps --filter name=files --format "{{.ID}} {{.Names}} {{.Image}}"
        skein inspect -f "{{.State.Status}}" files
        skein volume ls -q | sort
        for pod in db-0 db-1; do skein exec $pod -- cat /built /data/file | cksum; done' </dev/null || return
    old_kubectl get deployments,statefulsets,services,ingresses,pvc,pv,secrets -o json |
        jq -ec '.items[] | [.kind, .metadata.name, .metadata.uid, .metadata.generation, .spec.clusterIP, .spec.volumeName, .data]' || return
    testbed shell outside curl -sSf -m 5 "http://$(address 2):8080" || return
    for n in 1 2 3; do
        testbed shell outside curl -sSf -m 5 --noproxy '*' --cacert "$work/tls.crt" --resolve "shop.test:443:$(address $n)" https://shop.test || return
    done
}

# is_intact AFTER_WHAT FUNCTION ITS_EARLIER_OUTPUT
is_intact() {
    local lister=$2 now
    list_all() { now=$("$lister" 2>"$work/errors"); }
    within 90 "everything answers" list_all || cat "$work/errors"

    if diff <(echo "$3") <(echo "$now"); then
        ok "$check: images, volumes, objects, Ingress and kubeconfig after $1"
    else
        fail "$check: images, volumes, objects, Ingress and kubeconfig after $1"
    fi
}
