#!/usr/bin/env bash
# image.sh ARCHIVE: builds the image of examples/clustered/Dockerfile offline, from the packages that the set-up has unpacked.
set -euo pipefail
archive=$(realpath "$1")
cd "$(dirname "$0")/../.."

packages=.cache/clustered-packages
if ! cmp -s examples/clustered/packages.txt $packages/packages.txt; then
    echo "clustered: the packages are not unpacked: run 'scripts/setup.sh clustered'" >&2
    exit 1
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir -p "$scratch/files"/{etc,opt,tmp}
chmod 1777 "$scratch/files/tmp"
cp -r examples/clustered/ledger "$scratch/files/opt"
printf '%s\n' root:x:0:0::/:/bin/sh nobody:x:65534:65534::/nonexistent:/bin/sh >"$scratch/files/etc/passwd"
printf '%s\n' root:x:0: nogroup:x:65534: >"$scratch/files/etc/group"

# Every node stores the image, so leave out documentation, Perl and PostgreSQL's JIT compiler.
tar -cf "$scratch/layer.tar" --owner=0 --group=0 --mode=a+rX \
    --exclude=./usr/share/{doc,man,locale,i18n} --exclude={perl,bitcode,'libLLVM*','libz3*'} -C $packages . -C "$scratch/files" .

cd "$scratch"
cat >config.json <<END
{
  "architecture": "$(dpkg --print-architecture)",
  "os": "linux",
  "config": {"User": "65534:65534", "WorkingDir": "/opt", "Env": ["PATH=/usr/bin:/bin"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d' ' -f1)"]}
}
END
echo '[{"Config": "config.json", "RepoTags": ["clustered:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf "$archive" manifest.json config.json layer.tar
