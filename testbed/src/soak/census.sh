#!/bin/bash
# Runs on a node, and prints a line for each of its resources: the kind, a tab, and the item.
#
#   census.sh AGENT_PID CGROUP_PARENT
#
# Files and processes may vanish meanwhile, so errors are ignored. census.rs fails if a whole kind is missing.

list() { sed "s/^/$1\t/"; }

# restic's cache has up to 768 directories, each created when a file's ID first begins with its two digits.
find /run /tmp /var/log /var/lib/skein -xdev -mindepth 1 ! -path '/var/lib/skein/restic/cache/*/??' | list files
find /sys/fs/cgroup"$2" /sys/fs/cgroup/*"$2" -type d | list cgroups
find "/proc/$1/fd" -type l | list descriptors
find "/proc/$1/task" -mindepth 1 -maxdepth 1 | list threads
printf 'processes\t%s\n' /proc/[0-9]*
list mounts </proc/mounts

# The audit and access logs are rotated by size, which may take days.
# du counts each file once, so its last line is what the others leave.
du --summarize --one-file-system --block-size 1 --exclude audit --exclude 'access.log*' \
    /var/lib/skein/{blobs,layers,store} /var/lib/skein | list 'disk bytes'

ip -o address | list addresses
ip -o link | list interfaces
{ ip route show table all; ip rule; } | list routes
# The elements of a set count like rules.
nft list ruleset | tr , '\n' | grep . | list rules

curl --silent --unix-socket /run/skein/agent.sock http://skein/metrics | grep -v '^#' | list 'metric series'
