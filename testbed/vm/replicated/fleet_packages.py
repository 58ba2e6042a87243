"""The packages of the section `fleet`. The machines reach no mirror, so each gets a repository in a directory."""

import re
import shutil
import subprocess
from pathlib import Path

from machines import CHECKOUT, LONG_TIMEOUT, Machines

# The files of a release's package that its binary depends on.
RELEASED_FILES = {
    "packaging/debian/postinst": "DEBIAN/postinst",
    "packaging/debian/prerm": "DEBIAN/prerm",
    "packaging/debian/postrm": "DEBIAN/postrm",
    "packaging/skein.service": "lib/systemd/system/skein.service",
}

# Reads restic's package. drbd-utils is packed again from its installed files, with its scripts, and then purged.
MAKE_REPOSITORY = """mkdir -p /srv/packages /tmp/drbd/DEBIAN; cd /srv/packages; cat >restic.deb
    dpkg --status drbd-utils | grep -Ev '^(Status|Conffiles| /)' >/tmp/drbd/DEBIAN/control
    for script in preinst postinst prerm postrm; do cp /var/lib/dpkg/info/drbd-utils.$script /tmp/drbd/DEBIAN/$script || true; done
    find $(dpkg --listfiles drbd-utils | grep ^/) -maxdepth 0 ! -xtype d | tar -c -T - | tar -x -C /tmp/drbd
    dpkg-deb -Znone --build /tmp/drbd drbd-utils.deb
    dpkg --purge drbd-utils

    for file in *.deb; do
        dpkg-deb --field $file
        printf 'Filename: %s\\nSize: %s\\nSHA256: %s\\n\\n' $file $(stat -c %s $file) $(sha256sum <$file | cut -c -64)
    done >Packages
    echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list
    sync
    ! command -v drbdsetup && ! command -v restic && ! command -v skein"""


def build(root: Path) -> Path:
    package = root.with_name(f"{root.name}.deb")
    subprocess.run(["dpkg-deb", "-Znone", "--build", root, package], check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(root)
    return package


def released_skein(current: Path, release: str, commit: str, directory: Path) -> Path:
    """The current package with the binary, the unit and the scripts of a release."""
    root = directory / f"skein_{release}_amd64"
    subprocess.run(["dpkg-deb", "--raw-extract", current, root], check=True)
    shutil.copy(CHECKOUT / ".cache/released" / commit / "skein", root / "usr/bin/skein")

    for source, target in RELEASED_FILES.items():
        text = subprocess.run(["git", "-C", CHECKOUT, "show", f"{commit}:{source}"], check=True, capture_output=True, text=True).stdout
        (root / target).write_text(text.replace("/usr/local/bin/", "/usr/bin/") if target.endswith(".service") else text)

    control = root / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", f"Version: {release}-1", control.read_text()))
    (root / "DEBIAN/md5sums").unlink(missing_ok=True)
    return build(root)


def restic(directory: Path) -> Path:
    root = directory / "restic"
    (root / "usr/bin").mkdir(parents=True)
    shutil.copy(shutil.which("restic") or "restic", root / "usr/bin")

    (root / "DEBIAN").mkdir()
    (root / "DEBIAN/control").write_text("Package: restic\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: restic\n")
    return build(root)


def make_repository(machines: Machines, node: str, restic_package: Path) -> None:
    machines.shell(node, MAKE_REPOSITORY, restic_package.read_bytes(), seconds=LONG_TIMEOUT)
