# The check of NFS volumes for checks.sh: host1 and host2 are a cluster, and host3 is a kernel NFS server.
# shellcheck shell=bash disable=SC2154,SC2016

check_nfs() {
    forget_all
    power_on_all
    nfs_server
    nfs_cluster
    nfs_sharing
    nfs_docker
    nfs_outage
}

nfs_cluster() {
    in_parallel install_on 1 2
    quietly 2 "$(on 1 skein init | grep -o 'skein join .*')"
    give 1 "$work/busybox.tar"
    quietly 1 skein image load busybox.tar
    on 2 "echo $(address 3) nas >>/etc/hosts"
}

nfs_server() {
    on 3 'mkdir -p /srv/{share,docker,squashed}; chmod 777 /srv/squashed; cat >/etc/exports' <<'EXPORTS'
/srv/share 10.77.0.0/24(rw,no_subtree_check,no_root_squash)
/srv/docker 10.77.0.0/24(rw,no_subtree_check,no_root_squash)
/srv/squashed 10.77.0.0/24(rw,no_subtree_check)
EXPORTS
    # The grace period after a restart is 90 seconds by default.
    on 3 'cat >/etc/nfs.conf' <<<$'[nfsd]\ngrace-time=10\nlease-time=10'
    quietly 3 'systemctl enable --now nfs-server && sync'
}

# nfs_pod NAME NODE SOURCE [COMMAND [FURTHER FIELDS OF THE MOUNT]]
nfs_pod() {
    pod "$1" "$2" "${4:-exec sleep 1000000}" "terminationGracePeriodSeconds: 1, volumes: [{name: v, $3}]" \
        "volumeMounts: [{name: v, mountPath: /v${5:+, $5}}]"
}
CLAIM='persistentVolumeClaim: {claimName: share}'
LATE_WRITE='until test -e /go; do sleep 1; done; echo during >/v/outage; exec sleep 1000000'
# waits_with WHAT POD WORDS
waits_with() { says "nfs: $1" "$3" 1 "skein describe pod $2 | grep -om1 '$3'"; }
nfs_mounts() { count_lines ' - nfs4\? ' on "$1" cat /proc/1/mountinfo; }

nfs_sharing() {
    on 1 skein apply -f - >/dev/null <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: share}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  persistentVolumeReclaimPolicy: Delete
  mountOptions: ['hard,noexec', nfsvers=4.1]
  nfs: {server: $(address 3), path: /srv/share}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: share}
spec: {accessModes: [ReadWriteMany], storageClassName: '', resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: nas}
spec: {ports: [{port: 2049}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: nas, labels: {kubernetes.io/service-name: nas}}
addressType: IPv4
ports: [{port: 2049, name: ''}]
endpoints: [{addresses: [$(address 3)]}]
YAML
    # An exec would not survive the agent's restart, so the container's own process writes during the outage.
    nfs_pod first host1 "$CLAIM" "$LATE_WRITE"
    nfs_pod second host2 "$CLAIM"
    started first 60; started second 60
    quietly 1 'skein exec first -- sh -c "mkdir /v/part; echo one >/v/part/file"'
    says "nfs: a file from the other node" one 1 'skein exec second cat /v/part/file'
    says "nfs: mount options" "nosuid nodev noexec vers=4.1 hard" 1 \
        'skein exec first -- grep " /v " /proc/mounts | grep -oE "nosuid|nodev|noexec|vers=[0-9.]+|hard" | xargs'

    nfs_pod named host2 'nfs: {server: nas, path: /srv/share, readOnly: true}' '' 'subPath: part'
    says "nfs: a server's name, subPath and readOnly" "one Read-only file system" 1 \
        'skein exec named -- sh -c "cat /v/file; echo >/v/new" 2>&1 | grep -oE "^one|Read-only file system" | sort -f | xargs'
    nfs_pod served host1 "nfs: {server: $(on 1 skein get service nas -o json | jq -r .spec.clusterIP), path: /srv/squashed}" \
        'echo two >/v/file; exec sleep 1000000' 'subPath: new'
    says "nfs: a cluster IP, and a new subPath where root is squashed" two 3 'cat /srv/squashed/new/file'
    nfs_pod wrong host1 "nfs: {server: $(address 3), path: /srv/none}"
    waits_with "a wrong path" wrong 'does not export this path'
    remove named served wrong
    expect "nfs: doctor" "$(count_lines NFS faults 1)" 0
}

nfs_docker() {
    quietly 1 "skein volume create --opt type=nfs --opt o=addr=$(address 3),nolock,nfsvers=3 --opt device=:/srv/docker old"
    says "nfs: version 3, and the image's files in an empty volume" "here vers=3" 1 \
        'skein run --rm -v old:/www busybox:1 sh -c "cat /www/index.html; grep -o ,vers=3 /proc/mounts" | tr -d , | xargs'
    quietly 1 "skein create --name copy --node host2 --mount src=new,dst=/v,volume-opt=type=nfs4,volume-opt=o=addr=nas,volume-opt=device=:/srv/docker busybox:1 sleep 1"
    says "nfs: cp from a container that has not started" here 1 'skein cp copy:/v/index.html - | tar -xO'
    quietly 1 'skein rm copy'
    within 30 "the volumes are unused" quietly 1 'skein volume rm -f old new'
    says "nfs: PersistentVolumes after 'volume rm'" persistentvolume/share 1 'skein get pv -o name'
    expect "nfs: the server's files after 'volume rm'" "$(on 3 ls /srv/docker)" index.html
}

nfs_outage() {
    local before
    # Their files stay open, so the nodes have unsent writes.
    local writing='exec >>/v/$HOSTNAME; while :; do echo line; sleep 1; done'
    nfs_pod writer host1 "$CLAIM" "$writing"
    nfs_pod left host2 "nfs: {server: nas, path: /srv/share}" "$writing"
    quietly 1 "skein run -d --name copy --node host1 --mount src=copy,dst=/v,volume-opt=type=nfs,volume-opt=device=$(address 3):/srv/docker busybox:1 sleep 1000000"
    started writer 60; started left 60
    before=$(process 1 first)
    on 3 sync
    pull_the_plug 3
    quietly 1 'skein exec first -- sh -c ": >/go"'
    nfs_pod late host1 "$CLAIM"
    pod plain host1 'exec sleep 1000000' 'terminationGracePeriodSeconds: 1'
    started plain 60
    ok "nfs: another pod starts while the server is down"
    waits_with "a new pod while the server is down" late 'cannot mount the NFS export'
    expect "nfs: cp while the server is down" "$(refusal on 1 skein cp copy:/v/index.html - | grep -o 'did not answer')" "did not answer"

    quietly 1 "timeout $((20 * PATIENCE)) systemctl restart skein"
    says "nfs: the restarted agent" here 1 'skein exec plain cat /www/index.html'
    expect "nfs: the adopted container" "$(process 1 first)" "$before"
    on 1 'skein delete pod --wait=false plain writer second copy' >/dev/null
    says "nfs: pods after deleting four while the server is down" "first late left" 1 'skein get pods -o name | cut -d/ -f2 | xargs'
    expect "nfs: mounts on host2" "$(nfs_mounts 2)" 1
    quietly 2 "systemctl stop skein && timeout $((60 * PATIENCE)) skein node reset --yes"
    expect "nfs: mounts and directories after a reset while the server is down" "$(nfs_mounts 2) $(count_lines ^skein on 2 ls /run)" "0 0"

    power_on 3
    started late 90
    says "nfs: the waiting pod and the running one after the server's return" "one one" 1 \
        'for pod in late first; do skein exec $pod cat /v/part/file; done | xargs'
    says "nfs: a write that waited for the server" during 3 'cat /srv/share/outage'
    remove first late
    quietly 1 'skein delete pvc share && skein delete pv share'
    expect "nfs: mounts and mount points at the end" "$(nfs_mounts 1) $(on 1 'ls /run/skein/nfs | wc -l')" "0 0"
    expect "nfs: the server's files at the end" "$(on 3 cat /srv/share/part/file)" one
}
