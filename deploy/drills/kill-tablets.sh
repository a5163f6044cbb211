#!/usr/bin/env bash
# Kills the three tablets one after the other (kill -9) while a writer runs. After the first and after the second, reads
# and writes must work again within 10 s. With all three down a read must return an error, never an empty result. After
# a restart of all three, every replica must recover without a command.
#
#   kill-tablets.sh [ROUNDS]
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# is_error COMMAND: the read must fail with an error message and show no result.
is_error() {
    local output
    ! output=$(request_timeout_ms=3000 ns "$1") || fail "with all tablets down '$1' succeeded: $output"
    grep -q 'error msg' <<<"$output" || fail "with all tablets down '$1' printed no error: $output"
    ! grep -Eq 'value :| key +ts' <<<"$output" || fail "with all tablets down '$1' showed a result: $output"
}

set_up
start_writer
one=0 two=0 back=0
for ((round = 1; round <= rounds; round++)); do
    # Each round begins with another tablet.
    order=("${tablets[@]:round % 3}" "${tablets[@]:0:round % 3}")
    start_ms=$(now)
    kill_server "${order[0]}"
    await_recovery "$start_ms" "kill -9 of ${order[0]}"
    await_written
    ((elapsed_ms <= one)) || one=$elapsed_ms
    start_ms=$(now)
    kill_server "${order[1]}"
    await_recovery "$start_ms" "kill -9 of ${order[1]}, the second of three"
    await_written
    ((elapsed_ms <= two)) || two=$elapsed_ms
    kill_server "${order[2]}"
    is_error 'scan t probe1 0 0'
    is_error 'get t probe1 0'
    log 'with all three down a read returns an error'
    start_ms=$(now)
    start "${tablets[@]}"
    await 60 'all replicas without a command' is_fully_replicated
    await_recovery "$start_ms" 'the start of all three'
    await_written
    ((elapsed_ms <= back)) || back=$elapsed_ms
done
check
pass "$rounds rounds, reads and writes back after at most $one ms (one of three killed), $two ms (two)," \
    "$back ms (all started again), $summary"
