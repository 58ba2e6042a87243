#!/bin/bash
# The operations that the census test and the soak repeat on a node: every function named repeat_*. Those named
# maintain_* concern the whole cluster, so they run less often and one at a time.
#
#   operations.sh FUNCTION NAME ADDRESS
#
# Each uses the new NAME for its objects, checks that it had its effect, and deletes what it made. ADDRESS is the node's.
set -Eeuo pipefail
trap 'echo "line $LINENO: $BASH_COMMAND" >&2' ERR

name=$2
address=$3
directory=/srv/$name
pod='terminationGracePeriodSeconds: 0'
container='name: c, image: "small:1"'
server="$container, command: [httpd, -f, -p, '8080', -h, /www]"
registry_user=node-${address//./-}

apply() { skein apply -f -; }
api() { curl --silent --show-error --unix-socket /run/skein/agent.sock "http://skein$1" "${@:2}"; }
fetch() { curl --silent --show-error --max-time 2 --noproxy '*' "$@"; }

# prints TEXT COMMAND...: whatever its exit code.
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output = *"$1"* ]] || { echo "'${*:2}' did not print '$1': $output" >&2; return 1; }
}

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" 2>/dev/null; do
        if [ $SECONDS -ge $deadline ]; then
            "$@"
            return
        fi
        sleep 0.1
    done
}

# abandon TEXT COMMAND...: kills a client once it has printed the text.
abandon() {
    "${@:2}" >"$directory/output" 2>&1 &
    eventually prints "$1" cat "$directory/output"
    kill -KILL $!
    wait $! || true
    rm "$directory/output"
}

# A pod that is never replaced, so that what its probes and execs leave behind stays.
prepare() {
    skein image load /srv/small.tar

    mkdir -p /etc/cdi
    echo '{cdiVersion: 0.6.0, kind: soak.test/device, devices: [{name: a, containerEdits: {deviceNodes: [{path: /dev/a, hostPath: /dev/full}]}}]}' \
        >/etc/cdi/soak.yaml
    echo '{cdiVersion: 0.6.0, kind: soak.test/shared, devices: [{name: a, containerEdits: {deviceNodes: [{path: /dev/a, hostPath: /dev/random}]}}]}' \
        >/etc/cdi/shared.yaml
    skein annotate node "$HOSTNAME" skein.dev/device-sharing=soak.test/shared=2

    # Under this name, the built-in registry is pulled from like any other.
    skein user add "$registry_user" --password-stdin <<<soak-password
    mkdir -p /etc/skein/certs.d/localhost:5000
    printf 'server = "https://%s:5000"\nskip_verify = true\n' "$address" >/etc/skein/certs.d/localhost:5000/hosts.toml

    # Each pull with a node login has a helper of its own name, which links to this.
    mkdir -p /etc/skein/logins.d
    install /dev/stdin /srv/credential-helper <<SCRIPT
#!/bin/sh
echo '{"Username": "$registry_user", "Secret": "soak-password"}'
SCRIPT

    apply <<YAML
{apiVersion: v1, kind: Pod, metadata: {name: steady, labels: {app: steady}}, spec: {containers: [
  {$container, command: [sh, -c, "echo started; httpd -f -p 8080 -h /www"],
   readinessProbe: {exec: {command: ["true"]}, periodSeconds: 5, timeoutSeconds: 30},
   livenessProbe: {httpGet: {port: 8080}, periodSeconds: 5, timeoutSeconds: 30}}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: steady}, spec: {selector: {app: steady}, ports: [{port: 8080}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: steady}, spec: {rules: [$(ingress_rule steady)]}}
YAML
    eventually prints hello fetch --header "host: steady.test" "http://$address/"

    eventually define_gateway_kind GatewayClass gatewayclasses Cluster
    eventually define_gateway_kind Gateway gateways Namespaced
    eventually define_gateway_kind HTTPRoute httproutes Namespaced
    eventually define_gateway_kind BackendTLSPolicy backendtlspolicies Namespaced
}

# define_gateway_kind KIND PLURAL SCOPE
define_gateway_kind() {
    apply <<YAML
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: $2.gateway.networking.k8s.io, annotations: {api-approved.kubernetes.io: unapproved}},
  spec: {group: gateway.networking.k8s.io, scope: $3, names: {kind: $1, plural: $2}, versions: [{name: v1, served: true, storage: true,
    subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
YAML
}

# ingress_rule HOST [SERVICE]
ingress_rule() {
    echo "{host: $1.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: ${2:-steady}, port: {number: 8080}}}}]}}"
}

repeat_rollout() {
    apply <<YAML
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $name}, spec: {selector: {matchLabels: {app: $name}}, strategy: {type: Recreate},
  template: {metadata: {labels: {app: $name}}, spec: {$pod, containers: [{$server}]}}}}
YAML
    skein rollout status "deployment/$name"
    skein set env "deployment/$name" VERSION=2
    skein rollout status "deployment/$name"
    skein delete deployment "$name"
}

# A stand-in for Compose prints the project. The second deploy saves the first one's secret.
repeat_stack() {
    install /dev/stdin "$directory/docker" <<'SCRIPT'
#!/bin/sh
echo '{"services": {"a": {"image": "small:1", "scale": 0, "secrets": [{"source": "s"}]}}, "secrets": {"s": {"environment": "VERSION"}}}'
SCRIPT

    for version in 1 2; do
        VERSION=$version PATH=$directory:$PATH skein stack deploy "$name"
    done
    skein get secrets --selector "skein.dev/stack=$name" | grep -F .rev-
    skein stack rm "$name"
}

# The node has one such device, so the next round fails unless this one has freed it.
repeat_device() {
    eventually skein run --rm --name "$name" --device soak.test/device=a small:1 test -c /dev/a
}

# The node's device has two shares, so a later round fails unless this one has freed both.
repeat_shared_device() {
    local uses='resources: {limits: {soak.test/shared: 1}}' number
    for number in 1 2; do
        apply <<YAML
{apiVersion: v1, kind: Pod, metadata: {name: $name-$number}, spec: {$pod, nodeSelector: {kubernetes.io/hostname: $HOSTNAME},
  containers: [{$server, $uses}]}}
YAML
    done

    skein wait --for=condition=Ready "pod/$name-1" "pod/$name-2" --timeout=90s
    skein delete pod "$name-1" "$name-2"
}

# The ACME issuer is deleted while it waits to try its CA again.
repeat_certificates() {
    local version='apiVersion: cert-manager.io/v1'
    apply <<YAML
{$version, kind: Issuer, metadata: {name: $name}, spec: {selfSigned: {}}}
---
{$version, kind: Certificate, metadata: {name: $name}, spec: {secretName: $name, dnsNames: [$name.test], issuerRef: {name: $name}}}
---
{$version, kind: Issuer, metadata: {name: $name-acme}, spec: {acme: {server: "https://127.0.0.1:1/", privateKeySecretRef: {name: $name-account}}}}
---
{$version, kind: Certificate, metadata: {name: $name-acme}, spec: {secretName: $name-acme, dnsNames: [$name.test], issuerRef: {name: $name-acme}}}
YAML
    skein wait --for=condition=Ready "certificate/$name" --timeout=90s
    eventually prints refused skein get issuer "$name-acme" --output yaml

    skein delete certificate,issuer "$name" "$name-acme"
    skein delete secret --ignore-not-found "$name" "$name-acme" "$name-account"
}

# Plays the part of another scheduler.
repeat_other_scheduler() {
    apply <<YAML
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $name, annotations: {volume.kubernetes.io/selected-node: $HOSTNAME}},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: $name}, spec: {$pod, schedulerName: other, containers: [{$server}],
 volumes: [{name: v, persistentVolumeClaim: {claimName: $name}}]}}
YAML
    eventually prints bind-completed skein get pvc "$name" --output yaml
    prints Success api "/api/v1/namespaces/default/pods/$name/binding" --json "{\"metadata\": {\"name\": \"$name\"}, \"target\": {\"name\": \"$HOSTNAME\"}}"

    skein delete pod "$name"
    skein delete pvc "$name"
}

# Plays the part of an external provisioner.
repeat_external_provisioner() {
    local size='{storage: 1Mi}' uid
    apply <<YAML
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $name}, provisioner: soak.test/none, volumeBindingMode: WaitForFirstConsumer}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $name}, spec: {storageClassName: $name, accessModes: [ReadWriteOnce], resources: {requests: $size}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: $name}, spec: {$pod, containers: [{$server}], volumes: [{name: v, persistentVolumeClaim: {claimName: $name}}]}}
YAML
    eventually prints storage-provisioner skein get pvc "$name" --output yaml

    uid=$(skein get pvc "$name" --output 'jsonpath={.metadata.uid}')
    apply <<YAML
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $name}, spec: {accessModes: [ReadWriteOnce], capacity: $size, hostPath: {path: /srv},
 claimRef: {namespace: default, name: $name, uid: $uid}}}
YAML
    eventually prints Running skein get pod "$name"

    skein delete pod "$name"
    skein delete pvc,pv,storageclass "$name"
}

repeat_job_with_volumes() {
    apply <<YAML
{apiVersion: v1, kind: Namespace, metadata: {name: $name}}
---
{apiVersion: v1, kind: Secret, metadata: {name: s, namespace: $name}, stringData: {key: value}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: v, namespace: $name},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: j, namespace: $name}, spec: {template: {spec: {$pod, restartPolicy: Never,
  volumes: [{name: s, secret: {secretName: s}}, {name: v, persistentVolumeClaim: {claimName: v}}, {name: e, emptyDir: {medium: Memory}}],
  containers: [{$container, command: [sh, -c, "cat /s/key >/v/copy; echo done"],
    volumeMounts: [{name: s, mountPath: /s}, {name: v, mountPath: /v, subPath: part}, {name: e, mountPath: /e}]}]}}}}
YAML
    skein wait --for=condition=Complete job/j --namespace "$name" --timeout=90s
    skein delete namespace "$name"
}

repeat_container() {
    skein network create "$name"
    skein run --detach --name "$name" --network "$name" --volume "$name:/data" --publish 8080 small:1 sleep 1000
    skein restart --time 0 "$name"
    skein cp "$name:/www/index.html" "$directory/"
    skein rm --force "$name"
    eventually skein volume rm "$name"
    eventually skein network rm "$name"
}

repeat_failed_starts() {
    prints missing-program skein run --rm small:1 /missing-program

    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $name}, spec: {$pod, containers: [{name: c, image: '127.0.0.1:1/$name:1'}]}}"
    eventually prints ImagePull api "/api/v1/namespaces/default/pods/$name"
    skein delete pod "$name"
}

repeat_pod_deleted_while_starting() {
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $name}, spec: {$pod, containers: [{$server}]}}"
    skein delete pod "$name" --force
}

repeat_build() {
    printf 'FROM small:1\nRUN --mount=type=cache,from=small:1,source=/www,target=/c echo %s >/name\n' "$name" >"$directory/Dockerfile"
    skein build --annotation index:a=b --tag "$name:1" "$directory"
    prints "$name" skein run --rm "$name:1" cat /name
    eventually skein rmi "$name:1"

    printf 'FROM small:1\nRUN exit 37\n' >"$directory/Dockerfile"
    prints 'code 37' skein build --tag "$name:2" "$directory"
    skein builder prune --force
}

# The name is removed while a workload needs it, and then given back.
repeat_needed_image() {
    skein tag small:1 "$name:1"
    skein create deployment "$name" --image "$name:1" --replicas 0
    prints 'is needed by' skein rmi "$name:1"
    prints 'images of workloads' skein system df

    skein tag small:1 "$name:1"
    skein rollout prune --force
    skein delete deployment "$name"
    eventually skein rmi --force "$name:1"
}

repeat_load() {
    skein tag small:1 "$name:1"
    skein save --output "$directory/image.tar" "$name:1"
    skein rmi "$name:1"
    skein image load "$directory/image.tar"
    skein rmi "$name:1"

    truncate --size 100000 "$directory/image.tar"
    prints error skein image load "$directory/image.tar"
}

push() {
    skopeo --insecure-policy copy --quiet --preserve-digests --dest-tls-verify=false --dest-creds "$registry_user:soak-password" \
        oci-archive:/srv/small.tar "docker://$address:5000/$1"
}

repeat_push_and_pull() {
    local image=$registry_user/app:$name
    export DOCKER_CONFIG=$directory

    push "$image"
    skein login localhost:5000 --username "$registry_user" --password-stdin <<<soak-password
    skein pull "localhost:5000/$image"

    prints "localhost:5000/$image" skein image ls
    skein rmi "localhost:5000/$image" "registry.skein:5000/$image"
}

repeat_node_login() {
    local image=$registry_user/$name
    local helper=/usr/local/bin/docker-credential-$name
    local login=/etc/skein/logins.d/$name.toml

    push "$image:1"
    ln -s /srv/credential-helper "$helper"
    printf 'registry = "localhost:5000/%s"\nnamespaces = ["default"]\nhelper = "%s"\n' "$image" "$name" >"$login.new"
    mv "$login.new" "$login"

    apply <<YAML
{apiVersion: v1, kind: Pod, metadata: {name: $name}, spec: {$pod, nodeName: $HOSTNAME, restartPolicy: Never,
  containers: [{name: c, image: "localhost:5000/$image:1", command: ["true"]}]}}
YAML
    eventually prints Succeeded api "/api/v1/namespaces/default/pods/$name"

    skein delete pod "$name"
    rm "$login" "$helper"
    eventually skein rmi "localhost:5000/$image:1"
    skein rmi "registry.skein:5000/$image:1"
}

repeat_exec() {
    prints hello skein exec steady -- cat /www/index.html
    prints missing-program skein exec steady -- /missing-program
}

repeat_abandoned_streams() {
    abandon started skein logs --follow steady
    abandon steady skein get pods --watch
    abandon Forwarding skein port-forward steady :8080

    # The pipe keeps the input open until the client is killed.
    mkfifo "$directory/input"
    abandon running bash -c "exec skein exec -i steady -- sh -c 'echo running; cat' <>$directory/input"
}

# The requests wait for the replacement, one in the kernel and one in the proxy.
repeat_hold() {
    local service_address client

    apply <<YAML
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $name}, spec: {selector: {matchLabels: {app: $name}}, strategy: {type: Recreate},
  template: {metadata: {labels: {app: $name}}, spec: {$pod, containers: [{$server}]}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: $name, annotations: {skein.dev/hold: 60s}}, spec: {selector: {app: $name}, ports: [{port: 8080}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: $name}, spec: {rules: [$(ingress_rule "$name" "$name")]}}
YAML
    service_address=$(skein get service "$name" --output 'jsonpath={.spec.clusterIP}')
    eventually prints hello fetch --header "host: $name.test" "http://$address/"

    skein patch deployment "$name" --patch '{"spec": {"template": {"spec": {"schedulingGates": [{"name": "wait"}]}}}}'
    eventually prints "$service_address" nft list set inet skein held_ports

    prints hello fetch --max-time 60 "http://$service_address:8080/" &
    client=$!
    prints hello fetch --max-time 60 --header "host: $name.test" "http://$address/" &

    skein rollout undo "deployment/$name"
    wait $client
    wait $!
    skein delete "ingress/$name" "service/$name" "deployment/$name"
}

repeat_ingress() {
    apply <<<"{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: $name}, spec: {rules: [$(ingress_rule "$name")]}}"
    eventually prints hello fetch --header "host: $name.test" "http://$address/"
    skein delete ingress "$name"
}

repeat_lent_path() {
    local path='{path: /lent, pathType: Prefix, backend: {service: {name: absent, port: {number: 80}}}}'
    apply <<YAML
{apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {rules: [$(ingress_rule "$name")]},
  metadata: {name: $name, annotations: {skein.dev/lend-paths: kube-public=/lent}}}
YAML
    apply <<YAML
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: $name, namespace: kube-public},
  spec: {rules: [{host: $name.test, http: {paths: [$path]}}]}}
YAML
    eventually prints ' 503 ' fetch --include --header "host: $name.test" "http://$address/lent"
    skein delete ingress "$name"
    eventually prints ' 404 ' fetch --include --header "host: $name.test" "http://$address/lent"
    skein delete ingress "$name" --namespace kube-public
}

# It uses the cluster IP, because an address pool would move the Ingresses of other operations. The policy names no port of the Service.
repeat_gateway() {
    local version='apiVersion: gateway.networking.k8s.io/v1'
    local backend='{name: steady, port: 8080}'
    apply <<YAML
{$version, kind: Gateway, metadata: {name: $name, annotations: {skein.dev/own-address: "true"}},
  spec: {gatewayClassName: skein, listeners: [{name: web, protocol: HTTP, port: 81}]}}
---
{$version, kind: HTTPRoute, metadata: {name: $name}, spec: {parentRefs: [{name: $name}],
  rules: [{backendRefs: [$backend], filters: [{type: RequestMirror, requestMirror: {backendRef: $backend}}]}]}}
---
{$version, kind: BackendTLSPolicy, metadata: {name: $name},
  spec: {targetRefs: [{name: steady, sectionName: tls}], validation: {hostname: steady.test, wellKnownCACertificates: System}}}
YAML
    eventually prints TargetNotFound skein get backendtlspolicy "$name" --output json
    eventually skein get service "gateway-$name"
    eventually prints hello fetch "http://$(skein get service "gateway-$name" --output 'jsonpath={.spec.clusterIP}'):81/"
    skein delete "gateway/$name" "httproute/$name" "backendtlspolicy/$name"
    eventually prints 'not found' skein get service "gateway-$name"
}

repeat_diagnosis() {
    apply <<YAML
{apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {rules: [$(ingress_rule "$name")]},
  metadata: {name: $name, annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS}}}
YAML
    eventually prints "$address" skein get ingress "$name" --output json
    eventually prints 502 fetch --include --header "host: $name.test" "http://$address/"
    prints 'status 502' skein why "ingress/$name"
    skein delete ingress "$name"
    prints problems skein why --all-namespaces --output json
}

repeat_revoked_token() {
    skein token create | grep -o 'skein1[.].*' >"$directory/token"
    # The removal of a node may have invalidated it.
    skein token rm --ignore-not-found - <"$directory/token"
    prints 'not found' skein token rm - <"$directory/token"
}

repeat_prune() {
    local apply=(skein apply --prune --applyset "$name" -f -)
    "${apply[@]}" <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: $name-old}}"
    prints "$name-old pruned" "${apply[@]}" <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: $name}}"
    skein delete "configmap/$name" "secret/$name"
}

repeat_receiver() {
    skein notifications add "$name" http://127.0.0.1:1/
    apply <<YAML
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $name}, spec: {selector: {matchLabels: {app: $name}}, progressDeadlineSeconds: 1,
  template: {metadata: {labels: {app: $name}}, spec: {nodeSelector: {disk: missing}, containers: [{$server}]}}}}
YAML
    eventually prints "default/$name" skein notifications ls

    # The receiver is removed with an undelivered alert.
    skein notifications rm "$name"
    skein delete deployment "$name"
}

repeat_service_and_policy() {
    apply <<YAML
{apiVersion: v1, kind: Service, metadata: {name: $name}, spec: {type: NodePort, selector: {app: steady}, ports: [{port: 8080}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $name},
  spec: {podSelector: {matchLabels: {app: steady}}, ingress: [{ports: [{port: 8080}]}]}}
YAML
    eventually prints hello skein exec steady -- busybox timeout 2 wget -qO- "http://$name:8080/"
    skein delete "service/$name" "networkpolicy/$name"
}

repeat_custom_resource() {
    apply <<YAML
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: ${name}s.soak.test},
  spec: {group: soak.test, scope: Cluster, names: {plural: ${name}s, kind: ${name^}},
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}
YAML
    echo "{apiVersion: soak.test/v1, kind: ${name^}, metadata: {name: one}}" >"$directory/object.yaml"
    eventually skein apply -f "$directory/object.yaml"
    skein delete customresourcedefinition "${name}s.soak.test"
}

repeat_account() {
    local token
    skein create serviceaccount "$name"
    skein create rolebinding "$name" --clusterrole view --serviceaccount "default:$name"
    token=$(skein create token "$name")

    eventually prints PodList fetch --insecure --header "authorization: Bearer $token" "https://$address:6443/api/v1/namespaces/default/pods"
    skein delete "serviceaccount/$name" "rolebinding/$name"
}

repeat_credential() {
    skein user add "$name" --no-password
    skein kubeconfig --user "$name" --ttl 1h --renewable-for 2h >"$directory/kubeconfig"

    eventually prints 'not due' skein --kubeconfig "$directory/kubeconfig" credential renew
    skein credential revoke --user "$name"
    skein user rm "$name"
}

repeat_invalid_requests() {
    prints NotFound api "/api/v1/namespaces/$name/pods/$name"
    prints 404 api "/apis/$name/v1/$name"
    prints BadRequest api /api/v1/namespaces/default/configmaps --header 'content-type: application/json' --data "{$name"
    eventually prints Unauthorized fetch --insecure --header "authorization: Bearer $name" "https://$address:6443/api"
    eventually prints 404 fetch --include --header "host: $name.test" "http://$address/"

    # Connections that end in the middle of a handshake or a request.
    printf '\x16\x03\x01' >"/dev/tcp/$address/6443"
    printf 'GET /' >"/dev/tcp/$address/80"
}

# A volume with a file in it.
create_volume() {
    skein run --rm --volume "$name:/data" small:1 sh -c "echo $name >/data/file"
}

check_and_remove_volume() {
    prints "$name" skein run --rm --volume "$name:/data" small:1 cat /data/file
    eventually skein volume rm "$name"
}

maintain_volume_move() {
    local nodes node
    nodes=$(skein get nodes --output 'jsonpath={.items[*].metadata.name}')
    create_volume

    for node in $nodes; do
        skein volume move "$name" "$node" || prints "is on node $node already" skein volume move "$name" "$node"
    done

    check_and_remove_volume
}

# Through a hard link, the plugin cannot find the agent's own socket, and uploads the context as it does for other users.
maintain_plugin_build() {
    local plugin=$directory/skein-plugins/docker-buildx
    export DOCKER_CONFIG=$directory DOCKER_HOST=unix:///run/skein/$name/docker.sock

    mkdir "/run/skein/$name" "$directory/context"
    ln /run/skein/docker.sock "/run/skein/$name/"
    skein builder install-plugin

    printf 'FROM scratch\nCOPY Dockerfile /%s\n' "$name" >"$directory/context/Dockerfile"
    "$plugin" buildx build --tag "$name:1" "$directory/context"

    skein rmi "$name:1"
    skein builder prune --force
    rm -r "/run/skein/$name"
}

maintain_stack_mount() {
    local volume
    mkdir "$directory/data"
    echo "$name" >"$directory/data/file"
    install /dev/stdin "$directory/docker" <<SCRIPT
#!/bin/sh
echo '{"services": {"a": {"image": "small:1", "scale": 0, "volumes": [{"type": "bind", "source": "$directory/data", "target": "/data"}]}}}'
SCRIPT

    (cd "$directory" && PATH=$directory:$PATH skein stack deploy --replicate-mounts 64M --mount-class local-path "$name")
    skein stack rm "$name"
    rm -r "$directory/data"

    volume=$(skein volume ls --quiet | grep "^$name-mount-")
    prints "$name" skein run --rm --volume "$volume:/data" small:1 cat /data/file
    eventually skein volume rm "$volume"
}

maintain_backup() {
    echo soak-backup-password >"$directory/password"
    skein backup configure --repository /srv/backups --password-file "$directory/password" --every off --keep 1 --max-pause 10s

    create_volume
    skein run --detach --name "$name" --volume "$name:/data" small:1 sleep 600
    skein backup create
    skein backup create --volume "$name"
    skein backup check
    skein rm --force "$name"

    skein run --rm --volume "$name:/data" small:1 busybox rm /data/file
    eventually skein volume restore "$name" --yes
    check_and_remove_volume

    # A volume's last backup outlives the volume. It is the newest in the list.
    eventually skein backup rm "$(skein backup ls | awk 'END { print $1 }')"
}

# It uses the repository of maintain_backup.
maintain_stack_update() {
    local backup
    install /dev/stdin "$directory/docker" <<SCRIPT
#!/bin/sh
echo '{"volumes": {"data": {"name": "$name"}}, "services": {"a": {"image": "small:1", "command": ["sleep", "'\$SECONDS_TO_SLEEP'"],
  "stop_signal": "SIGKILL", "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}}}'
SCRIPT

    create_volume
    SECONDS_TO_SLEEP=600 PATH=$directory:$PATH skein stack deploy "$name"
    SECONDS_TO_SLEEP=700 PATH=$directory:$PATH prints 'has succeeded' skein stack deploy --protected "$name"
    skein stack rm "$name"
    check_and_remove_volume

    for backup in $(skein backup ls | awk '/[(](preliminary|before-update)[)]/ { print $1 }'); do
        eventually skein backup rm "$backup"
    done
}

# Runs alone, because the Ingresses take the pool's address. A CGI program is the webhook of a provider with one server.
maintain_floating_address() {
    local floating=198.51.100.1 webhook
    mkdir "$directory/cgi-bin"
    echo null >"$directory/server"
    install /dev/stdin "$directory/cgi-bin/provider" <<SCRIPT
#!/bin/sh
[ "\$REQUEST_METHOD" = GET ] || echo '"only"' >$directory/server
printf 'Content-Type: application/json\r\n\r\n{"addresses": [{"address": "$floating", "server": %s}]}' "\$(cat $directory/server)"
SCRIPT
    busybox httpd -f -p "$address:8081" -h "$directory" >/dev/null 2>&1 &
    webhook=$!

    skein annotate --overwrite node "$HOSTNAME" skein.dev/server-id=only
    skein create secret generic "$name" --namespace kube-system --from-literal token=soak
    skein address-pool add $floating --name "$name" --provider webhook --endpoint "http://$address:8081/cgi-bin/provider" --secret "$name"
    eventually prints $floating skein get ingress steady

    skein patch service skein-ingress --namespace kube-system --patch '{"spec": {"type": "ClusterIP"}}'
    eventually skein address-pool rm "$name"
    skein delete service skein-ingress --namespace kube-system --ignore-not-found
    eventually prints "$address" skein get ingress steady
    skein delete secret "$name" --namespace kube-system

    kill $webhook
    wait $webhook || true
}

# Runs alone, because a node that is joining or leaving would refuse the plan.
maintain_reboot_plan() {
    eventually skein node reboot --all --if-required --dry-run
    skein node reboot --status
    prints obstacles api "/skein/v1/nodes/$(hostname)/obstacles?operation=retirement"
    skein node reboot-window off
}

mkdir "$directory"
"$1"
rm -r "$directory"
