#!/bin/sh
# The random user's application. It appends numbered records to its volume, also for two seconds after SIGTERM.

case "$(cat /version) $CONFIG" in *broken*) exit 1 ;; esac

writer=$(cut -c 1-8 /proc/sys/kernel/random/uuid)
number=0
last=-1

if [ -d /data ]; then
    trap 'last=$((number + 8))' TERM
else
    trap exit TERM
fi

while [ "$number" != "$last" ]; do
    number=$((number + 1))
    [ ! -d /data ] || echo "$writer $number" >>/data/records
    [ -e /ready ] || [ "$(date +%s)" -lt "$(cat /ready-at)" ] || touch /ready
    sleep 0.25
done
