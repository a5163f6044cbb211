#!/usr/bin/env bash
# Restarts all servers one after the other while a writer runs. Before its restart a tablet hands over its leaderships
# (pre-upgrade), and receives them back afterwards (post-upgrade). No row may be lost, and no batch rejected.
#
#   rolling-restart.sh [ROUNDS]
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# Succeeds if showns lists all three nameservers as Raft members.
is_member() { [[ $(ns showns | grep -cE '^ +127\.') == 3 ]]; }

set_up
start_writer
for ((round = 1; round <= rounds; round++)); do
    for endpoint in "${endpoints[@]:0:3}"; do
        stop "$endpoint"
        start "$endpoint"
        await 30 "nameserver $endpoint" is_member
        await_written
        log "nameserver $endpoint was restarted"
    done
    for endpoint in "${tablets[@]}"; do
        await 60 'a whole table' is_fully_replicated
        led=$(leads "$endpoint")
        ops pre-upgrade --endpoints "$endpoint"
        [[ $(leads "$endpoint") == 0 ]] || fail "$endpoint still leads after its pre-upgrade"
        stop "$endpoint"
        await_written
        start "$endpoint"
        await 60 "all replicas after the restart of $endpoint" is_fully_replicated
        ops post-upgrade --endpoints "$endpoint"
        leads=$(leads "$endpoint")
        ((leads == led)) || fail "$endpoint led $led partitions before, but leads $leads after its post-upgrade"
        await_written
        log "tablet $endpoint was restarted, and leads $led of $partitions partitions as before"
    done
done
check
((refused == 0)) || fail "$refused batches refused; $summary"
check_duration "$pause" 'the longest pause of the writer'
pass "$((rounds * 6)) restarts, $summary, 0 batches refused"
