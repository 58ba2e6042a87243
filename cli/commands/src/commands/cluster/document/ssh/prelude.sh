# shellcheck shell=bash disable=SC2034
# Precedes every script. None of them has a backslash, which login shells unquote differently.
set -eu
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin

agent_flag() { grep -s ^SKEIN_FLAGS= /etc/default/skein | grep -Eo -- "--$1[ =]+/[[:alnum:]/._-]+" | grep -o "/.*" || echo "$2"; }

creating=/var/lib/skein-apply.creating
installing=/run/skein-install.lock
