#!/usr/bin/env bash
# Runs cargo with the toolchain that scripts/setup.sh chose, and under sudo as the calling user.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
# shellcheck disable=SC1091
. "$checkout/.cache/env"

# nextest finds this script through CARGO. cargo would take that for its own path.
unset CARGO
exec cargo "$@"
