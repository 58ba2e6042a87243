#!/bin/bash
# cheap_key.sh REPOSITORY PASSWORD: replaces a restic repository's key file by one with the same password and the smallest scrypt cost.
#
# restic has no option for that cost. The format is in its design document, under "Keys, Encryption and MAC".
set -euo pipefail
repository=$1
export RESTIC_PASSWORD=$2

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

hex() { od -An -v -tx1 | tr -d ' \n'; }

restic --repo "$repository" --no-cache --no-lock --quiet cat masterkey >master
openssl rand 64 >salt
openssl rand 16 >nonce

# 32 bytes for AES-256, then the two halves of the key of Poly1305-AES.
keys=$(openssl kdf -binary -keylen 64 -kdfopt "pass:$RESTIC_PASSWORD" -kdfopt "hexsalt:$(hex <salt)" -kdfopt n:2 -kdfopt r:1 -kdfopt p:1 SCRYPT | hex)
openssl enc -aes-256-ctr -K "${keys:0:64}" -iv "$(hex <nonce)" <master >encrypted
mask=$(openssl enc -aes-128-ecb -nopad -K "${keys:64:32}" <nonce | hex)
openssl mac -binary -macopt "hexkey:${keys:96:32}$mask" POLY1305 <encrypted >tag

printf '{"kdf": "scrypt", "N": 2, "r": 1, "p": 1, "salt": "%s", "data": "%s"}' "$(base64 -w0 salt)" "$(cat nonce encrypted tag | base64 -w0)" >key
rm -f "$repository"/keys/*
cp key "$repository/keys/$(sha256sum <key | cut -d' ' -f1)"
