"""The section `disks`: a volume is not healthy while it is full, or while its disk hangs."""

from health import until_recovered, until_state
from machines import Machines, check, require, until
from replicas import VOLUMES
from writer import Writer

CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
DISK = "/mnt/disk"
# It can be frozen without the node's store.
CREATE_DISK = f"truncate -s 2G {DISK}.img; mkfs.ext4 -qF -J size=4 {DISK}.img; mkdir -p {DISK}; mount -o loop {DISK}.img {DISK}"


def fill_volume(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.shell(volume.primary, f"cat /dev/zero >{volume.mount}/data/filler || true")
    until_state(machines, volume.primary, writer.claim, "Full", "skein volume resize")

    for command in "volume ls", "cluster status", "doctor":
        report = machines.skein(f"{command} 2>&1 || true")
        check("100%" in report, f"'{command}' does not report the full volume:\n{report}")
    machines.check_refused(f"why pvc/{writer.claim}", "is full")

    machines.skein(f"volume resize {writer.claim} 32Mi")
    until_recovered(machines, writer)
    print("ok  a full volume is reported until it has grown")


def freeze_disk(machines: Machines, writer: Writer) -> None:
    volume = until_recovered(machines, writer)
    machines.shell(volume.primary, f"fsfreeze --freeze {DISK}")
    try:
        with writer.writing(volume.primary):
            until_state(machines, volume.secondary, writer.claim, "Stalled", "no write has completed")
    finally:
        machines.shell(volume.primary, f"fsfreeze --unfreeze {DISK}")

    until_recovered(machines, writer)
    print("ok  writes that hang are reported until they complete")


def run(machines: Machines) -> None:
    machines.on_all(f"modprobe loop; {CREATE_DISK}")
    settings = {"provisioner": "skein.dev/replicated", "volumeBindingMode": "WaitForFirstConsumer", "parameters": {"path": DISK}}
    machines.request("POST", CLASSES, {"metadata": {"name": "disk"}, "allowVolumeExpansion": True, **settings})

    writer = Writer(machines, 0, size_mib=16, storage_class="disk")
    fill_volume(machines, writer)
    freeze_disk(machines, writer)

    machines.skein(f"delete statefulset/writer0 pvc/{writer.claim}")
    until("the deletion of the volume", lambda: require(not machines.items(VOLUMES), "it exists"))
    machines.request("DELETE", f"{CLASSES}/disk")
    machines.on_all(f"umount --lazy {DISK}; rm {DISK}.img")
