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
        fail 'start-all.sh has ended, but not every replica is back'
    fi
    await_recovery "$start_ms" 'the start of everything'
    ((elapsed_ms <= longest)) || longest=$elapsed_ms
    await_written
done
check
pass "$rounds rounds, all servers back after at most $longest ms, $summary"
