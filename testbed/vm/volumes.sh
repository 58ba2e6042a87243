# The check of volumes on a second disk, for checks.sh: one Debian 13 machine, with a real power cut and a frozen file system.
# A frozen one outlives the processes that froze it, so no test may use it outside a virtual machine.
# shellcheck shell=bash disable=SC2154

check_volumes() {
    forget_all debian-13
    power_on 1
    install_on 1
    quietly 1 skein init
    give 1 "$work/busybox.tar"
    quietly 1 skein image load busybox.tar

    volumes_second_disk
    volumes_power_cut
    volumes_frozen
}

# With this commit interval, only a sync writes to the disk. The machine has no mkfs.ext4.
volumes_second_disk() {
    mkfs.ext4 -qF "$work/ssd" 32M >/dev/null
    tar -C "$work" --sparse -cz ssd | on 1 'tar -C / -xz && mkdir /mnt/ssd'
    quietly 1 'echo "/ssd /mnt/ssd ext4 loop,commit=600" >>/etc/fstab && mount /mnt/ssd && sync'

    apply <<'YAML'
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: ssd}, provisioner: skein.dev/local-path, parameters: {path: /mnt/ssd}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: fresh}
spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
YAML
}

# claim_pod NAME [FURTHER FIELDS OF THE MOUNT]
claim_pod() {
    pod "$1" host1 'exec sleep 1000000' 'terminationGracePeriodSeconds: 0, volumes: [{name: v, persistentVolumeClaim: {claimName: fresh}}]' \
        "volumeMounts: [{name: v, mountPath: /v${2:+, $2}}]"
}

volumes_power_cut() {
    quietly 1 'skein run -d --name user --restart always -v /mnt/ssd:/v -v page:/www busybox:1 sleep 1000000'
    claim_pod fresh
    started fresh 60
    quietly 1 'echo copied >file && skein cp file user:/file'

    pull_the_plug 1
    power_on 1
    says "volumes: a new claim after a power cut" writable 1 'skein exec fresh -- sh -c ": >/v/file && echo writable"'
    says "volumes: a copied file and an image's file after it" "copied here" 1 'skein exec user cat /file /www/index.html | xargs'
}

volumes_frozen() {
    local copy='skein cp /etc/hosts user:/v/ 2>&1 | grep -o "does not respond"'
    local helpers='grep -lsx skein-volume /proc/[0-9]*/comm | wc -l'

    quietly 1 fsfreeze -f /mnt/ssd
    claim_pod nested 'subPath: part'
    expect "volumes: a copy to a frozen disk" "$(on 1 "$copy")" "does not respond"
    expect "volumes: another copy" "$(on 1 "$copy")" "does not respond"
    says "volumes: a pod with a new subPath there" "does not respond" 1 'skein get pod nested -o json | grep -om1 "does not respond"'
    expect "volumes: blocked helpers, despite retries" "$(on 1 "$helpers")" 2

    expect "volumes: a restart of the agent" "$(on 1 'timeout 60 systemctl restart skein && echo finished')" finished
    says "volumes: a new container with another volume" here 1 'skein run --rm -v other:/www busybox:1 cat /www/index.html'

    quietly 1 fsfreeze -u /mnt/ssd
    says "volumes: the subPath's mode after the thaw" 777 1 'skein exec nested -- busybox stat -c %a /v'
    says "volumes: helpers after the thaw" 0 1 "$helpers"
}
