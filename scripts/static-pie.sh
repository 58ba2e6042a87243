#!/usr/bin/env bash
# The linker for arm64 releases. rustc links a static program for that target at a fixed address, although its code is
# position-independent and glibc supports both. This changes the two arguments that decide it.
set -euo pipefail

arguments=()
for argument in "$@"; do
    case $argument in
        -static) arguments+=(-static-pie) ;;
        -no-pie) ;;
        *) arguments+=("$argument") ;;
    esac
done

exec "$SKEIN_LINKER" "${arguments[@]}"
