#!/bin/sh
# Stands in for the reaper of testcontainers: when its client disconnects, it removes the containers that the client named.
set -eu
if [ $# = 0 ]; then
    echo "reaper Started!"
    exec nc -l -p 8080 -e sh /reap session
fi
read -r line
filter=${line%"$(printf "\r")"}
echo ACK
# A client that has not read the reply resets the connection.
cat >/dev/null || true
/docker ps -aq --filter "$filter" | while read -r id; do /docker rm -f "$id" >&2; done
