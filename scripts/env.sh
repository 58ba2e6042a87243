# shellcheck shell=bash
# The environment of commands that run as root, sourced from the checkout's root after scripts/setup.sh.

. scripts/user.sh
# shellcheck disable=SC1091
. .cache/env

# kubectl, cargo-nextest and Node.js may be in the home of the user who called sudo.
export PATH=$PATH:/usr/sbin:/sbin${caller_path:+:$caller_path}
