#!/usr/bin/env bash
# Recovers every replica and every leader, and waits for the result. Exits with status 0 if all have recovered.
#
# The cluster does the work. If this script is interrupted, the recovery continues, and the script prints how to follow
# it.
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

find_binary
find_nameservers
cluster=(--nameservers "$nameservers" --cluster "$zk_root_path")

job='' wait_pid=''
on_interrupt() {
    [[ -z $wait_pid ]] || kill "$wait_pid" 2>/dev/null || true
    echo "recoverdata.sh: interrupted; the recovery continues in the cluster. To follow it:" >&2
    if [[ -n $job ]]; then
        echo "  $bin ops show $job --wait ${cluster[*]}" >&2
    else
        echo "  $bin ops list ${cluster[*]}" >&2
    fi
    exit 130
}
trap on_interrupt INT TERM HUP

output=$("$bin" ops recoverdata "${cluster[@]}" 2>&1) || true
# If a recovery is already running, follow it instead.
[[ $output =~ is\ job\ ([0-9]+) || $output =~ job\ ([0-9]+)\ \(recoverdata\)\ goes\ on ]] \
    || die "${output#stela: } (zk_cluster and zk_root_path select the cluster, start-all.sh starts it)"
job=${BASH_REMATCH[1]}
# Run it in the background, because the shell handles signals during `wait` but not during a foreground command.
"$bin" ops show "$job" --wait "${cluster[@]}" &
wait_pid=$!
wait "$wait_pid"
