#!/bin/sh
# Starts BIRD or FRR, from the unpacked packages in /srv/routing, with the configuration in /srv/routing.conf.
set -eu

libraries=$(echo /srv/routing/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH="$libraries:$libraries/frr"
mkdir -p /run/routing

if [ "$1" = bird ]; then
    /srv/routing/usr/sbin/bird -c /srv/routing.conf -s /run/routing/bird.ctl -P /run/routing/bird.pid
    exit
fi

# FRR insists on this group. The file is replaced only in the caller's own mount namespace.
printf 'root:x:0:\nfrrvty:x:900:root\n' >/run/routing/group
mount --bind /run/routing/group /etc/group

start() {
    daemon=$1
    shift
    "/srv/routing/usr/lib/frr/$daemon" --daemon --user root --group root --vty_port 0 --vty_socket /run/routing \
        --socket /run/routing/zebra.api --pid_file "/run/routing/$daemon.pid" --log "file:/srv/$daemon.log" "$@"
}

start zebra --config_file /dev/null
start bgpd --config_file /srv/routing.conf
