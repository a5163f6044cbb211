# shellcheck shell=bash
# The functions of drills in shell: clusters of three nameservers and three tablets on 127.0.0.1 with a table of three
# replicas, a writer that records the acknowledged rows, a check that reads all of them back, and the verdict.

# shellcheck source=common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# No command may find the operator's own cluster: in env.sh, the environment, or the cluster.conf of the Debian package.
export stela_env=/dev/null zk_cluster='' zk_root_path=/drill stela_conf=/nonexistent stela_hosts=/nonexistent
unset "${!STELA_@}"
export STELA_CLUSTER_CONF=

partitions=4
# A drill continues until this many rows are acknowledged.
min_rows=200
# The batch size and the writer's batch limit, which lasts for more than a minute per round.
batch_rows=20 max_batches=$((rounds * 600))
verdict=''
writer_pid=''
work=$(mktemp -d "${TMPDIR:-/tmp}/stela-drill-XXXXXX")
trap clean_up EXIT
trap 'exit 1' INT TERM

log() { echo "$(date +%T) $*"; }
now() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }
since() { echo $(($(now) - $1)); }

pass() { verdict=PASS && echo "PASS $drill: $*" && exit 0; }
fail() { verdict=FAIL && echo "FAIL $drill: $*" && exit 1; }
unknown() { verdict=UNKNOWN && echo "UNKNOWN $drill: $*" && exit 2; }

# Kills the servers that this drill has started, each by its own process id. Removes the directory unless the drill
# failed.
clean_up() {
    local at
    [[ -z $writer_pid ]] || kill "$writer_pid" 2>/dev/null || true
    for stela_hosts in "$work"/*hosts; do
        [[ -e $stela_hosts ]] || continue
        read_hosts
        for at in "${!endpoints[@]}"; do server "$at" kill &>/dev/null || true; done
    done
    case $verdict in
        PASS | UNKNOWN) rm -rf "$work" ;;
        FAIL) echo "the servers' logs are in $work" >&2 ;;
        *) echo "the servers' logs are in $work" >&2 && echo "FAIL $drill: it ended early, see above" && exit 1 ;;
    esac
}

# await SECONDS WHAT COMMAND...: waits until the command succeeds. The drill fails if that takes longer.
await() {
    local deadline=$(($(now) + $1 * 1000)) what=$2
    shift 2
    until "$@"; do
        (($(now) < deadline)) || fail "$what: timed out"
        sleep 0.1
    done
}

# check_duration MS DESCRIPTION: fails the drill if the duration exceeds the recovery limit.
check_duration() {
    (($1 <= recovery_limit_ms)) || [[ -n ${drill_untimed-} ]] || fail "$2 took $1 ms, more than $recovery_limit_ms"
}

# --- the cluster -------------------------------------------------------------------------------------------------------

# Finds six consecutive free ports below the ephemeral port range, and prints the first.
free_ports() {
    local base port try
    for try in {1..50}; do
        base=$((12000 + RANDOM % 18000))
        for port in {0..5}; do
            ! (exec 3<>"/dev/tcp/127.0.0.1/$((base + port))") 2>/dev/null || continue 2
        done
        echo "$base"
        return
    done
    echo "$drill: no six free ports in a row on 127.0.0.1 in $try tries" >&2
    return 1
}

# start_cluster [PREFIX]: starts a cluster whose files have this prefix, and makes it the one that the drill uses.
start_cluster() {
    local prefix=$work/${1-} base n
    base=$(free_ports)
    stela_hosts=${prefix}hosts
    {
        echo '[nameserver]'
        for n in 0 1 2; do echo "127.0.0.1:$((base + n)) ${prefix}nameserver$n"; done
        echo '[tablet]'
        for n in 3 4 5; do echo "127.0.0.1:$((base + n)) ${prefix}tablet$n"; done
    } >"$stela_hosts"
    read_hosts
    nameservers=$(nameservers_of_hosts)
    start
}

set_up() {
    start_cluster
    ns 'createdb drill' >/dev/null
    ns "create t 0 $partitions 3" >/dev/null
    await 30 'all replicas' is_fully_replicated
    log "three nameservers and three tablets run, from $work"
}

# Starts the servers that do not run, with the operators' script.
start() { "$deploy/start-all.sh" "$@" >>"$work/scripts.log" 2>&1 || fail "start-all.sh $*: $(tail -n 1 "$work/scripts.log")"; }

# Runs a command of ns_client in the drill's database. Fails if the command fails.
ns() {
    "$bin" --role=ns_client --zk_cluster="$nameservers" --zk_root_path="$zk_root_path" --interactive=false --strict-exit \
        --database=drill --request_timeout_ms="${request_timeout_ms:-20000}" --cmd="$*" 2>>"$work/client.log"
}

# Prints the rows of showtable. The columns are: name tid pid endpoint role is_alive offset ...
rows() { ns showtable | awk '$1 == "t"'; }

# Succeeds if every partition has three live replicas, one of which is the leader.
is_fully_replicated() {
    rows | awk -v want="$partitions" '
        $6 == "yes" { alive++ } $6 == "yes" && $5 == "leader" { leaders++ }
        END { exit !(NR == 3 * want && alive == 3 * want && leaders == want) }'
}

# --- writes and reads --------------------------------------------------------------------------------------------------

# put FILE: stores the rows of a file. Succeeds only if all of them are stored.
put() {
    "$bin" import --nameservers "$nameservers" --cluster "$zk_root_path" --db drill --table t --no-header \
        --columns key,time,value -q "$1" >>"$work/writer.log" 2>&1
}

# read_back FILE: reads the rows of a file from the leaders, and prints how many are missing or different.
read_back() {
    local total same
    total=$(wc -l <"$1")
    same=$({ echo 'use drill' && awk -F, '{ print "get t " $1 " " $2 }' "$1"; } \
        | "$bin" --role=ns_client --zk_cluster="$nameservers" --zk_root_path="$zk_root_path" \
            --request_timeout_ms="${request_timeout_ms:-20000}" 2>>"$work/client.log" \
        | grep -Ev '^(Welcome|ns leader|Use database)' \
        | paste -d '|' <(awk -F, '{ print "value :" $3 }' "$1") - | awk -F '|' '$1 != "" && $1 == $2' | wc -l)
    echo $((total - same))
}

# Writes until it is stopped, and records the acknowledged batches and the times.
writer() {
    local n=0 row
    set +e
    while [[ ! -e $work/enough ]] && ((n < max_batches)); do
        for ((row = n * batch_rows; row < (n + 1) * batch_rows; row++)); do
            echo "key$row,$((1700000000000 + row)),value$row"
        done >"$work/batch"
        if put "$work/batch"; then
            cat "$work/batch" >>"$work/acknowledged"
            now >>"$work/moments"
        else
            echo "$n" >>"$work/refused"
        fi
        ((n++))
        sleep 0.1
    done
}

start_writer() {
    : >"$work/acknowledged" && : >"$work/moments" && : >"$work/refused"
    writer &
    writer_pid=$!
    await 20 'the first rows' has_written "$batch_rows"
}

has_written() { (($(wc -l <"$work/acknowledged") >= $1)) || { is_writing && false; }; }

# Waits until a batch that is sent from now on is acknowledged.
await_written() {
    await 60 'an acknowledged row' has_written $(($(wc -l <"$work/acknowledged") + 2 * batch_rows))
}

# Without a running writer the drill proves nothing.
is_writing() { kill -0 "$writer_pid" 2>/dev/null || unknown 'the writer reached its limit of rows before the drill had ended'; }

# Stops the writer, reads all acknowledged rows back, and sets `summary` to the results.
check() {
    local deadline lost
    until has_written "$min_rows"; do await_written; done
    : >"$work/enough"
    deadline=$(($(now) + 60000))
    while kill -0 "$writer_pid" 2>/dev/null; do
        (($(now) < deadline)) || fail 'the writer hangs'
        sleep 0.1
    done
    writer_pid=''
    await 60 'all replicas' is_fully_replicated
    written=$(wc -l <"$work/acknowledged")
    lost=$(read_back "$work/acknowledged")
    pause=$(awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { print max + 0 }' "$work/moments")
    refused=$(wc -l <"$work/refused")
    summary="$written rows acknowledged, $lost lost, longest pause of the writer $pause ms"
    ! grep -l 'panicked at' "$work"/*.log || fail "a server panicked; $summary"
    ((lost == 0)) || fail "$summary"
}

# Generates the probe rows, which are written and read back to check that all partitions work.
probe() {
    local row
    for row in {1..40}; do echo "probe$row,$((1600000000000 + row)),$1"; done >"$work/probe"
}

# await_recovery START DESCRIPTION: waits until every partition serves writes and reads. Sets `elapsed_ms`.
await_recovery() {
    probe "after-$1"
    await 60 "writes after $2" put "$work/probe"
    [[ $(read_back "$work/probe") == 0 ]] || await 60 "reads after $2" reads_probe
    elapsed_ms=$(since "$1")
    check_duration "$elapsed_ms" "reads and writes after $2"
    log "reads and writes are back $elapsed_ms ms after $2"
}

reads_probe() { [[ $(read_back "$work/probe") == 0 ]]; }
