# The check of skein beside a running Docker daemon, for checks.sh, on a workstation (workstation.sh).
# shellcheck shell=bash disable=SC2154,SC2016

check_docker() {
    docker_node
    docker_workloads

    quietly 1 systemctl start docker
    docker_containers
    docker_connections "after skein" ACCEPT

    docker_starts_first
    docker_connections "before skein" DROP

    quietly 1 systemctl restart docker
    docker_connections "restarted" DROP

    docker_reset
}

# A cluster of one node. Docker is installed, but not running.
docker_node() {
    workstation
    install_on 1
    give 1 "$work/busybox.tar"
    quietly 1 'skein init && skein image load busybox.tar'
}

# Two pods, a NodePort and a published port. The outside host serves a page, and has a route to Docker's networks.
docker_workloads() {
    apply <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: 'busybox:1', command: [httpd, -f, -p, '80', -h, /www], ports: [{containerPort: 80, hostPort: 8081}]}]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {type: NodePort, selector: {app: server}, ports: [{port: 80, nodePort: 30081}]}
YAML
    pod client host1 'exec sleep 1000000' 'terminationGracePeriodSeconds: 1'
    started server 60
    started client 60

    mkdir -p "$work/outside"
    echo here >"$work/outside/index.html"
    testbed shell outside sh -c 'echo $$ >"$0.pid"; exec busybox httpd -f -p 8090 -h "$0"' "$work/outside" &>/dev/null </dev/null &
    trap 'kill "$(cat "$work/outside.pid")"' EXIT
    testbed shell outside ip route replace 172.16.0.0/12 via "$(address 1)"
}

# One container with a published port, and one without in a network of its own.
docker_containers() {
    local serve='--restart always --stop-timeout 0 busybox:1 httpd -f -p 80 -h /www'
    give 1 "$work/docker.tar"
    quietly 1 'docker load -i docker.tar && docker network create --subnet 172.30.0.0/24 private'
    quietly 1 "docker run -d --name public -p 8082:80 $serve"
    quietly 1 "docker run -d --name private --network private --ip 172.30.0.2 $serve"
}

# Starts both again from the state after a boot, with forwarding off.
docker_starts_first() {
    quietly 1 'systemctl stop skein docker docker.socket'
    quietly 1 'iptables -D FORWARD -j SKEIN-FORWARD && iptables -F SKEIN-FORWARD && iptables -X SKEIN-FORWARD'
    quietly 1 'sysctl net.ipv4.ip_forward=0 net.ipv4.conf.lo.tag=0'
    quietly 1 'systemctl start docker && systemctl start skein'
}

# docker_connections WHEN POLICY
docker_connections() {
    local when="docker $1" node
    local fetch='busybox timeout 5 busybox wget -qO-'
    local pod="skein exec client -- $fetch" container="docker exec public $fetch"
    node=$(address 1)

    says "$when: the policy" "-P FORWARD $2" 1 'iptables -S FORWARD | sed -n 1p'
    says "$when: pod to Service, by name" here 1 "$pod http://server"
    says "$when: pod to pod" here 1 "$pod http://$(field server .status.podIP)"
    says "$when: pod to outside" here 1 "$pod http://$OUTSIDE:8090"
    says "$when: pod to Docker's published port" here 1 "$pod http://$node:8082"
    says "$when: container to outside" here 1 "$container http://$OUTSIDE:8090"
    says "$when: container to NodePort" here 1 "$container http://$node:30081"
    expect "$when: NodePort from outside" "$(from_outside "$node:30081")" here
    expect "$when: skein's published port from outside" "$(from_outside "$node:8081")" here
    expect "$when: Docker's published port from outside" "$(from_outside "$node:8082")" here

    says "$when: node to the unpublished port" here 1 'curl -s -m 5 http://172.30.0.2'
    expect "$when: the unpublished port from outside" "$(from_outside 172.30.0.2)" closed
    says "$when: pod to the unpublished port" closed 1 "$pod http://172.30.0.2 2>/dev/null || echo closed"
    says "$when: container to another network" closed 1 "$container http://172.30.0.2 2>/dev/null || echo closed"

    says "$when: NetworkBlocked" 0 1 'set -o pipefail; skein get events -A | sed -n /ForeignFirewall/p | wc -l'
    says "$when: net check" passed 1 'skein net check >/dev/null && echo passed'
    says "$when: doctor's faults" "" 1 "$DOCTOR | sed '/FAULT/!d; /to sync a write/d'"
}
from_outside() { testbed shell outside curl -s -m 5 --noproxy '*' "http://$1" || echo closed; }

docker_reset() {
    quietly 1 'systemctl stop skein && skein node reset --yes'
    expect "docker: skein's iptables rules after a reset" "$(count_lines SKEIN on 1 iptables-save)" 0
    expect "docker: its published port after a reset" "$(from_outside "$(address 1):8082")" here
}
