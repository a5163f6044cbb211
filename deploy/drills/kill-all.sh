#!/usr/bin/env bash
# Kills all nameservers and tablets simultaneously (kill -9) while a writer runs, then runs start-all.sh, which ends
# with recoverdata.sh. No acknowledged row may be lost.
#
#   kill-all.sh [ROUNDS]
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

set_up
start_writer
longest=0
for ((round = 1; round <= rounds; round++)); do
    await_written
    kill_server "${endpoints[@]}"
    log 'all servers are killed'
    start_ms=$(now)
    start
    if ! is_fully_replicated; then
        log_replicas
        # A stall of the disk or the CPU removes followers from their in-sync sets, even as the recovery ends.
        has_late_follower "$start_ms" || fail 'start-all.sh has ended, but not every replica is back'
        await 60 'the return of the late followers' is_fully_replicated
    fi
    await_recovery "$start_ms" 'the start of everything'
    ((elapsed_ms <= longest)) || longest=$elapsed_ms
    await_written
done
check
pass "$rounds rounds, all servers back after at most $longest ms, $summary"
