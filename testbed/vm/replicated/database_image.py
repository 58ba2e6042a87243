"""Builds a small image of PostgreSQL and nginx from this machine's packages. Emulated nodes take minutes to unpack complete ones."""

import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

from machines import check

NAME = "testbed-postgres:1"
NGINX = Path("/usr/sbin/nginx")
USER_ID = 65534
AS_USER = ["setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
SETTINGS = """listen_addresses = '*'
unix_socket_directories = ''
shared_buffers = 16MB
max_wal_size = 16MB
min_wal_size = 8MB
dynamic_shared_memory_type = sysv
autovacuum = off
jit = off
"""
# The data directory appears atomically, so that it is never unpacked over a database.
ENTRYPOINT = """#!/bin/sh -e
if [ ! -d "$PGDATA" ]; then
    mkdir -p "$PGDATA.new"
    tar -C "$PGDATA.new" -xf /database.tar
    if [ -d /wal ]; then
        mv "$PGDATA.new/pg_wal" /wal/
        ln -s /wal/pg_wal "$PGDATA.new/"
        sync -f /wal
    fi
    sync -f "$PGDATA.new"
    mv "$PGDATA.new" "$PGDATA"
    sync "${PGDATA%/*}"
fi
exec su postgres -c "exec $(which postgres) -D $PGDATA -c cluster_name=$NODE"
"""


def run(*argv: str | Path) -> str:
    return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True, cwd="/").stdout


def find_programs() -> Path:
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    check(servers, "PostgreSQL is not installed: run 'scripts/setup.sh vm-replicated'")
    return servers[-1].parent


def copy_into(root: Path, path: Path) -> None:
    target = root / path.relative_to("/")
    target.parent.mkdir(parents=True, exist_ok=True)
    if path.is_dir():
        shutil.copytree(path, target)
    else:
        shutil.copy(path, target)


def add_programs(root: Path, programs: Path) -> None:
    executables = [programs / "postgres", programs / "psql", NGINX]
    libraries = {Path(path) for path in re.findall(r"\s(/\S+) \(", run("ldd", *executables))}
    time_zones = Path("/usr/share/postgresql") / programs.parent.name / "timezonesets"
    for path in *executables, *libraries, programs.parent / "lib/plpgsql.so", time_zones:
        copy_into(root, path)

    busybox = shutil.which("busybox") or "busybox"
    (root / "bin").mkdir(exist_ok=True)
    shutil.copy(busybox, root / "bin/busybox")
    for applet in set(run(busybox, "--list").split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")

    (root / "etc").mkdir()
    (root / "etc/passwd").write_text(f"root:x:0:0::/:/bin/sh\npostgres:x:{USER_ID}:{USER_ID}::/:/bin/sh\n")
    (root / "etc/group").write_text(f"root:x:0:\npostgres:x:{USER_ID}:\n")
    (root / "entrypoint").write_text(ENTRYPOINT)
    (root / "entrypoint").chmod(0o755)


def add_database(root: Path, programs: Path, data: Path) -> None:
    data.mkdir()
    shutil.chown(data, USER_ID, USER_ID)
    options = ["--no-sync", "--auth=trust", "--username=postgres", "--no-locale", "--data-checksums", "--wal-segsize=4"]
    run(*AS_USER, programs / "initdb", *options, data)

    (data / "pg_hba.conf").write_text("host all all all trust\n")
    (data / "postgresql.conf").write_text(SETTINGS)
    # The two template databases are two thirds of the files.
    for template in "1", "4":
        for path in (data / "base" / template).iterdir():
            path.unlink()

    run("tar", "--numeric-owner", "-C", data, "-cf", root / "database.tar", ".")


def build() -> bytes:
    """Returns an archive in the format of `docker save`."""
    programs = find_programs()
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        scratch.chmod(0o755)
        add_programs(scratch / "root", programs)
        add_database(scratch / "root", programs, scratch / "data")
        run("tar", "--mode=a+rX", "-C", scratch / "root", "-cf", scratch / "layer.tar", ".")
        layer = (scratch / "layer.tar").read_bytes()

    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": [f"PATH={programs}:/bin", "PGDATA=/data/postgres"], "Entrypoint": ["/entrypoint"], "StopSignal": "SIGINT"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [NAME], "Layers": ["layer.tar"]}]
    files = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), "layer.tar": layer}

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for file_name, content in files.items():
            header = tarfile.TarInfo(file_name)
            header.size = len(content)
            archive.addfile(header, io.BytesIO(content))

    return buffer.getvalue()
