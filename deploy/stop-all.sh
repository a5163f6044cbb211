#!/usr/bin/env bash
# Stops the servers in the hosts file and waits until they exit. Tablets stop first, because they report to nameservers.
#
#   stop-all.sh [HOST:PORT...]      stops only the given servers
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

read_hosts
lock_hosts
choose "$@"
picked=("${chosen[@]}")
status=0
for role in tablet nameserver; do
    chosen=()
    for at in "${picked[@]}"; do
        [[ ${roles[at]} != "$role" ]] || chosen+=("$at")
    done
    # Stop the servers concurrently, so that one that hangs does not delay the others.
    pids=()
    for at in "${chosen[@]}"; do
        server "$at" stop &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || status=1
    done
done
exit "$status"
