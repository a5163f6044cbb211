#!/usr/bin/env bash
# Rehearses a planned switchover. It adds a standby to a cluster with rows. In each round, it makes the standby the
# primary and switches back, under a writer that knows both clusters. No row may be lost, the standby must reject writes,
# and both clusters must end with the same rows.
#
#   switchover.sh [ROUNDS]
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

declare -A sites

# replication SITE ARG...: runs `stela replication` on one of the clusters.
replication() {
    local site=$1
    shift
    "$bin" replication "$@" --nameservers "${sites[$site]}" 2>>"$work/scripts.log"
}

# has_caught_up PRIMARY STANDBY: succeeds once the standby has a complete copy.
has_caught_up() { replication "$1" status | grep -E "^ *$2 +standby +connected" >/dev/null; }

# switch_over FROM TO
switch_over() {
    local start_ms
    await 60 "the copy to $2" has_caught_up "$1" "$2"
    start_ms=$(now)
    replication "$1" switchover "$2" >/dev/null || fail "the switchover to $2: $(tail -n 1 "$work/scripts.log")"
    await_recovery "$start_ms" "the switchover to $2"
    ((elapsed_ms <= switchover_ms)) || switchover_ms=$elapsed_ms
    ! nameservers=${sites[$1]} ns 'put t rejected 1 value' >/dev/null || fail "$1 accepts writes as a standby"
    await_written
}

start_cluster west-
sites[west]=$nameservers
set_up
sites[east]=$nameservers
await_recovery "$(now)" 'the start'
replication east add west --standby "${sites[west]}" --primary-alias east >/dev/null \
    || fail "adding the standby: $(tail -n 1 "$work/scripts.log")"
nameservers=${sites[east]},${sites[west]}
start_writer

switchover_ms=0
for ((round = 1; round <= rounds; round++)); do
    switch_over east west
    switch_over west east
done
replication east verify >>"$work/scripts.log" || fail "the clusters differ: $(tail -n 1 "$work/scripts.log")"
check
((refused == 0)) || fail "$refused batches were rejected; $summary"
pass "$((2 * rounds)) switchovers, reads and writes back within $switchover_ms ms, $summary"
