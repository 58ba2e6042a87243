#!/usr/bin/env bash
# What `make lint` checks, the quick things first.
set -euo pipefail
# shellcheck source=scripts/user.sh
. "$(dirname "$0")/user.sh"
drop_root "$@"
cd "$(dirname "$0")/.."
# shellcheck disable=SC1091
. .cache/env

step() { echo "lint: $*"; }

step "format"
cargo fmt --all --check

# Scripts that predate these checks. Every other one is checked, also before it is committed. Do not add to these lists.
older_python=(testbed/clients/{__main__,kr8s_client,kube_client,kubectl,kubernetes_client}.py)
older_shell=(cli/commands/src/commands/cluster/upgrade/step.sh scripts/{build,install,package,release,released,setup,test}.sh
    testbed/tests/dockerfiles/context.sh testbed/vm/{box,checks,image,machines}.sh)
# Prints the files that match a pattern, except those named after it.
files() {
    local pattern=$1; shift
    git ls-files --cached --others --exclude-standard -- "$pattern" "${@/#/:!}"
}

step "python"
mapfile -t python < <(files '*.py' "${older_python[@]}")
.cache/python/bin/ruff format --no-cache --config testbed/parity/ruff.toml --check "${python[@]}"
.cache/python/bin/ruff check --no-cache --config testbed/parity/ruff.toml "${python[@]}"
# The programs that tests run in pods import libraries that only those pods have.
mapfile -t python < <(files '*.py' "${older_python[@]}" testbed/programs)
.cache/python/bin/mypy --strict --cache-dir .cache/mypy "${python[@]}"

step "shell"
mapfile -t shell < <(files '*.sh' "${older_shell[@]}")
# SC2317 takes functions that are called indirectly for unreachable code.
shellcheck --external-sources --exclude SC2317 .ci/run "${shell[@]}"

step "console"
(cd cli/console && npm run --silent lint)

step "licences, bans, sources"
cargo deny --locked check --hide-inclusion-graph licenses bans sources

if timeout 60 cargo deny --locked fetch db >/dev/null 2>&1; then
    step "advisories"
    cargo deny --locked check --hide-inclusion-graph advisories
else
    echo "SKIPPED: advisories, because their database cannot be reached"
fi

step "clippy"
cargo clippy --locked --workspace --all-targets --features fuzz/libfuzzer -- -D warnings
