#!/usr/bin/env bash
# Tests OpenMLDB's manual procedures with auto_failover off. After kill -9 of a tablet, failover and recovery must wait
# for offlineendpoint and recoverendpoint. Then all tablets are killed, and every partition is recovered as in "Manual
# data recovery": updatetablealive, loadtable, gettablestatus, recovertable.
#
#   manual-failover.sh [ROUNDS]
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# expect_reply REPLY COMMAND...: runs an ns_client command, whose output must end with REPLY.
expect_reply() {
    local answer=$1 output
    shift
    output=$(ns "$@") || true
    [[ $output == *"$answer" ]] || fail "'$*' answered: $output"
}

has_state() { ns showtablet | awk -v at="$1" -v state="$2" '$1 == at && $3 == state { found = 1 } END { exit !found }'; }
# Prints the leaders and whether they are alive. They must not change automatically.
leaders() { rows | awk '$5 == "leader" { print $3, $4, $6 }'; }
alive_at() { rows | awk -v at="$1" '$4 == at && $6 == "yes"' | wc -l; }
all_have_leaders() { [[ $(rows | awk '$5 == "leader" && $6 == "yes"' | wc -l) == "$partitions" ]]; }
# is_normal ENDPOINT TID PID: succeeds if the tablet has loaded the partition.
is_normal() { tablet "$1" "gettablestatus $2 $3" | awk '$5 == "kTableNormal" { found = 1 } END { exit !found }'; }
offset_of() { tablet "$1" "gettablestatus $2 $3" | awk -v tid="$2" -v pid="$3" '$1 == tid && $2 == pid { print $3 }'; }

# Step 3 of the procedure for one partition: the replica with the largest offset becomes leader, the others follow it.
recover_partition() {
    local pid=$1 endpoint offset leader='' largest=-1
    for endpoint in "${tablets[@]}"; do
        offset=$(offset_of "$endpoint" "$tid" "$pid")
        [[ -n $offset ]] || fail "$endpoint shows no offset of partition $pid"
        ((offset <= largest)) || { leader=$endpoint && largest=$offset; }
    done
    tablet "$leader" "loadtable t $tid $pid 0 8" | grep -q 'LoadTable ok' || fail "loadtable of partition $pid on $leader was refused"
    await 60 "kTableNormal of partition $pid" is_normal "$leader" "$tid" "$pid"
    expect_reply 'update ok' "updatetablealive t $pid $leader yes"
    for endpoint in "${tablets[@]}"; do
        [[ $endpoint == "$leader" ]] || expect_reply 'recover table ok' "recovertable t $pid $endpoint"
    done
}

set_up
expect_reply 'set auto_failover ok' 'confset auto_failover false'
start_writer
failover_ms=0 recovery_ms=0
for ((round = 1; round <= rounds; round++)); do
    # Choose the tablet that leads the most partitions, so that a failover would be visible.
    victim=$(rows | awk '$5 == "leader" { print $4 }' | sort | uniq -c | sort -rn | awk 'NR == 1 { print $2 }')
    before=$(leaders | awk '{ print $1, $2 }')
    start_ms=$(now)
    kill_server "$victim"
    await 30 "kOffline of $victim" has_state "$victim" kOffline
    # Wait longer than an automatic failover would take.
    sleep 3
    [[ $(leaders | awk '{ print $1, $2 }') == "$before" ]] || fail "with auto_failover off a leader changed by itself"
    ! all_have_leaders || fail "a partition of the killed $victim is still shown with a leader"
    log "$victim was killed, and no other tablet took over by itself"
    start_ms=$(now)
    expect_reply 'offline endpoint ok' "offlineendpoint $victim"
    await 30 'a leader for each partition' all_have_leaders
    await_recovery "$start_ms" "offlineendpoint $victim"
    ((elapsed_ms <= failover_ms)) || failover_ms=$elapsed_ms
    start "$victim"
    await 30 "kHealthy of $victim" has_state "$victim" kHealthy
    sleep 2
    [[ $(alive_at "$victim") == 0 ]] || fail "with auto_failover off $victim was recovered by itself"
    expect_reply 'recover endpoint ok' "recoverendpoint $victim"
    await 60 'all replicas after recoverendpoint' is_fully_replicated
    log "recoverendpoint $victim has brought its replicas back"

    kill_server "${tablets[@]}"
    for endpoint in "${tablets[@]}"; do await 30 "kOffline of $endpoint" has_state "$endpoint" kOffline; done
    start "${tablets[@]}"
    for endpoint in "${tablets[@]}"; do await 30 "kHealthy of $endpoint" has_state "$endpoint" kHealthy; done
    ! request_timeout_ms=3000 ns 'scan t probe1 0 0' >/dev/null \
        || fail 'with auto_failover off a read succeeded after all replicas were down'
    start_ms=$(now)
    for endpoint in "${tablets[@]}"; do expect_reply 'update ok' "updatetablealive t * $endpoint no"; done
    tid=$(rows | awk 'NR == 1 { print $2 }')
    for ((pid = 0; pid < partitions; pid++)); do recover_partition "$pid"; done
    await 60 'all replicas after the manual recovery' is_fully_replicated
    await_recovery "$start_ms" 'the first command of the manual recovery'
    ((elapsed_ms <= recovery_ms)) || recovery_ms=$elapsed_ms
    await_written
done
expect_reply 'set auto_failover ok' 'confset auto_failover true'
check
pass "$rounds rounds, reads and writes back $failover_ms ms after offlineendpoint," \
    "all replicas of $partitions partitions recovered by hand in $recovery_ms ms, $summary"
