# shellcheck shell=bash disable=SC2154
# Reads an archive of packages and their checksums from standard input, and runs "skein upgrade" with them and the arguments.
enter_work_directory
tar -x
sha256sum --check --quiet checksums >&2

skein --socket "$(agent_flag run /run/skein)/agent.sock" upgrade --backups "$data/backups" "$@" skein-* 2>&1
