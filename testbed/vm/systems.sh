# The checks of checks.sh on other systems than Debian 12 on amd64. They pull from a registry and ask a DNS server that run
# outside the machines, in the testbed's network.
# shellcheck shell=bash disable=SC2154,SC2016

OUTSIDE=10.77.0.100

# Serves mirror.lan, with a Docker Hub mirror at port 5000, until the check's shell ends.
serve_outside() {
    printf 'version: 0.1\nstorage: {filesystem: {rootdirectory: %s}}\nhttp: {addr: "%s:5000"}\n' "$work/registry" $OUTSIDE >"$work/registry.yml"
    # serve NAME COMMAND…
    serve() { testbed shell outside sh -c 'echo $$ >"$0"; exec "$@"' "$work/$1.pid" "${@:2}" &>"$work/$1.log" </dev/null & }
    serve registry docker-registry serve "$work/registry.yml"
    serve dns dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/lan/ --host-record=mirror.lan,$OUTSIDE
    trap 'kill "$(cat "$work/registry.pid")" "$(cat "$work/dns.pid")"' EXIT
    within 10 "the registry responds" testbed shell outside curl -s -o /dev/null http://$OUTSIDE:5000/v2/
}

# Pushes the README's base image as an index of these architectures.
push_busybox() {
    local arch manifests='[]' url=http://$OUTSIDE:5000/v2/library/busybox/manifests type=application/vnd.oci.image
    for arch in "$@"; do
        busybox_image "$arch" "$work/$arch.tar"
        testbed shell outside skopeo copy -q --dest-tls-verify=false "oci-archive:$work/$arch.tar" "docker://$OUTSIDE:5000/library/busybox:$arch"
        testbed shell outside curl -sf -H "Accept: $type.manifest.v1+json" "$url/$arch" >"$work/manifest"
        manifests=$(jq --arg arch "$arch" --arg type $type --arg hash "$(sha256sum <"$work/manifest" | cut -d' ' -f1)" --argjson size "$(stat -c %s "$work/manifest")" \
            '. + [{mediaType: ($type + ".manifest.v1+json"), digest: ("sha256:" + $hash), size: $size, platform: {os: "linux", architecture: $arch}}]' <<<"$manifests")
    done
    testbed shell outside curl -sf -X PUT -H "Content-Type: $type.index.v1+json" "$url/${BASE#*:}" \
        -d "{\"schemaVersion\": 2, \"mediaType\": \"$type.index.v1+json\", \"manifests\": $manifests}"
}
BASE=$(sed -n 's/^FROM //p' examples/hello/Dockerfile)

# install_with_mirror MACHINE PACKAGE
install_with_mirror() {
    power_on "$1"
    give "$1" "$2"
    quietly "$1" 'apt-get install -y ./skein_*.deb && mkdir -p /etc/skein/certs.d/docker.io'
    on "$1" 'cat >/etc/skein/certs.d/docker.io/hosts.toml' <<<'server = "http://mirror.lan:5000"'
}

check_debian13() {
    local n join policy unit
    forget_all debian-13
    serve_outside
    push_busybox amd64
    for n in 1 2; do install_with_mirror $n target/dist/skein_*.deb; done
    expect "debian13: the system" \
        "$(on 1 '. /etc/os-release; echo $VERSION_ID $(systemctl is-active NetworkManager systemd-resolved) $(grep ^nameserver /etc/resolv.conf) $(grep ^hosts /etc/nsswitch.conf | grep -o myhostname)')" \
        "13 active active nameserver 127.0.0.53 myhostname"
    join=$(on 1 skein init | grep -o 'skein join .*')
    quietly 2 "$join"
    readme_example
    expect "debian13: the README's example" "$(grep -o 'hello from hello' "$work/said")" "hello from hello"
    expect "debian13: restarts of the agents" "$(for n in 1 2; do on $n systemctl show -P NRestarts skein; done | xargs)" "0 0"
    expect "debian13: interfaces that NetworkManager manages" "$(on 1 nmcli -t -f DEVICE,STATE device | sed '/^sk/!d; /unmanaged/d')" ""
    expect "debian13: faults" "$(faults 1)" ""
    for policy in Default ClusterFirst; do
        IMAGE=$BASE pod "${policy,,}" host2 'exec sleep 1000000' "dnsPolicy: $policy"
        says "debian13: a short LAN name with dnsPolicy $policy" '{}' 1 "skein exec ${policy,,} -- busybox wget -qO- http://mirror:5000/v2/"
    done
    for unit in NetworkManager systemd-resolved; do
        on 2 "systemctl restart $unit"
        says "debian13: a pod of the other node after a restart of $unit" 'hello from' 1 \
            'skein exec clusterfirst -- busybox wget -qO- "http://$(skein get pods -l app=hello -o wide | grep host1 | grep -om1 "10\.42[0-9.]*")" | cut -c-10'
    done
    pull_the_plug 2
    power_on 2
    says "debian13: the example on a node that lost power" 'hello from' 2 'curl -sm 3 localhost:30000 | cut -c-10'
}

check_arm64() {
    local join before
    forget_all debian-12,debian-12-arm64
    serve_outside
    push_busybox amd64 arm64
    install_with_mirror 1 target/dist/skein_*.deb
    install_with_mirror 2 target/dist/arm64/skein_*.deb
    join=$(on 1 skein init | grep -o 'skein join .*')
    # Pulled before the cluster has an arm64 node.
    quietly 1 "skein pull $BASE"
    quietly 2 "$join"
    says "arm64: labels" "amd64 arm64" 1 "skein get nodes -o json | grep -o '\"kubernetes.io/arch\": \"[a-z0-9]*' | cut -d'\"' -f4 | xargs"
    on 1 skein apply -f - >/dev/null <<YAML
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cpu}
spec:
  selector: {matchLabels: {app: cpu}}
  template:
    metadata: {labels: {app: cpu}}
    spec: {containers: [{name: c, image: '$BASE', command: [sh, -c, 'busybox uname -m >/www/index.html; exec httpd -f -p 80 -h /www']}]}
---
apiVersion: v1
kind: Service
metadata: {name: cpu}
spec: {type: NodePort, selector: {app: cpu}, ports: [{port: 80, nodePort: 30080}]}
YAML
    local both='for _ in $(seq 16); do curl -sm 3 localhost:30080; done | sort -u | xargs'
    says "arm64: the pods behind the amd64 node's port" "aarch64 x86_64" 1 "$both"
    expect "arm64: faults" "$(faults 2)" ""
    quietly 2 'skein build --platform linux/arm64 -t hello:1 /usr/share/skein/examples/hello'
    expect "arm64: a build" "$(on 2 skein image inspect hello:1 | jq -r '.[0].Architecture')" arm64

    agents() { for n in 1 2; do on $n 'tail -c 6 /proc/$(systemctl show -P MainPID skein)/exe | tr -cd a-z'; echo; done | xargs; }
    servers() { for n in 1 2; do on $n pgrep httpd; done | xargs; }
    before=$(servers)
    on 1 'cat >arm64' <target/dist/arm64/skein
    on 1 'cp /usr/bin/skein amd64; echo newer | tee -a amd64 >>arm64'
    expect "arm64: an upgrade without its binary" "$(refusal on 1 skein upgrade amd64 | grep -o 'nothing was upgraded: host2 needs a binary for arm64')" \
        "nothing was upgraded: host2 needs a binary for arm64"
    quietly 1 "skein upgrade --timeout $((60 * PATIENCE)) arm64 amd64"
    expect "arm64: agents and containers after an upgrade with both" "$(agents), $(servers)" "newer newer, $before"
    pull_the_plug 2
    power_on 2
    says "arm64: the pods after a power loss" "aarch64 x86_64" 1 "$both"
}
