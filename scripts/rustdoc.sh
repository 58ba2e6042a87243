#!/usr/bin/env bash
# Builds the documentation in the source, fails on a warning, and runs its examples. It cannot reuse clippy's output, so `make lint` omits it.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
# shellcheck disable=SC1091
. .cache/env

# Its readers are those of the code: private modules are shown, and links may lead there.
RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
    cargo doc --locked --workspace --no-deps --quiet --document-private-items

# nextest does not run examples. Selecting the whole workspace reuses the tests' build.
cargo test --locked --workspace --doc --quiet
