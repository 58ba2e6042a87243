#!/bin/sh
# A web server that finishes its requests before it exits.
httpd -f -p 0.0.0.0:8000 -h /site &
trap 'kill $!; while pidof httpd >/dev/null; do sleep 0.2; done; exit' TERM
wait
