# shellcheck shell=bash disable=SC2154
# Installs the packages that the arguments name, from the machine's own repositories.
enter_work_directory

if hash apt-get 2>/dev/null; then
    install_all() { attempt apt-get install -q -y --no-install-recommends "$@"; }
    install_all "$@" || { update_lists && install_all "$@"; } || give_up
elif hash dnf 2>/dev/null; then
    attempt dnf install -y "$@" || give_up
else
    attempt zypper --non-interactive install --no-recommends "$@" || give_up
fi
