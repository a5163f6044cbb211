#!/usr/bin/env bash
# Manages one server on the host where it runs. The other scripts pass this file to bash, locally or through ssh:
#
#   bash -s -- launch|ready|stop|kill|state|used ROLE HOST:PORT DIRECTORY [BINARY FLAG...]
#
# DIRECTORY.pid contains the process id. A marker line in DIRECTORY.log records the start of each process, but log
# rotation may have removed it.
set -euo pipefail

action=$1 role=$2 endpoint=$3 dir=$4
shift 4
# The timeout for a server to become ready or to stop, in seconds.
timeout_s=${stela_patience:-60}

die() {
    echo "$role $endpoint: $*" >&2
    exit 1
}

# Sets `pid` and succeeds if the server is running. Checking the command line detects a reused process id.
is_running() {
    local words
    read -r pid 2>/dev/null <"$dir.pid" || return 1
    # The command line of a process is briefly empty during exec.
    for _ in {1..20}; do
        words=$(tr '\0' '\n' 2>/dev/null <"/proc/$pid/cmdline") || return 1
        if [[ -n $words ]] || has_exited; then break; fi
        sleep 0.05
    done
    grep -Fxq -- "--db_root_path=$dir" <<<"$words"
}

# A process that has exited has no entry in /proc, or is in state Z or X until its parent reaps it.
has_exited() {
    local stat
    read -r stat 2>/dev/null <"/proc/$pid/stat" || return 0
    [[ ${stat##*) } == [ZX]* ]]
}

is_listening() {
    (exec 3<>"/dev/tcp/${endpoint%:*}/${endpoint##*:}") 2>/dev/null
}

# Prints the recent log lines of the process. Lines before its start marker belong to an earlier process.
process_log() {
    tail -c 65536 "$dir.log" | awk -v start="$(start_marker "$pid")" \
        '$0 == start { started = 1; text = ""; next } started { text = text $0 "\n" } END { printf "%s", text }'
}

start_marker() {
    echo "--- process $1 starts ---"
}

# Succeeds if the process reports that it is ready: a tablet must be registered, and a nameserver must know the leader.
is_ready() {
    local answer
    answer=$(
        exec 2>/dev/null 3<>"/dev/tcp/${endpoint%:*}/${endpoint##*:}" || exit
        printf 'GET /health HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n' "$endpoint" >&3
        timeout 2 cat <&3
    ) || true
    # Versions before 0.3 do not include their process id in the response.
    [[ $answer != *'"pid":'* || $answer =~ \"pid\":$pid[,}] ]] || return 1
    [[ $answer == *'"registered":true'* || $answer == *'"leader":"'[^\"]* ]]
}

case $action in
    launch)
        bin=$1
        shift
        if is_running; then
            echo "$role $endpoint runs already as process $pid"
            exit
        fi
        [[ -x $bin ]] || die "there is no program $bin on this host: install it there"
        mkdir -p "$(dirname "$dir")" || die "cannot create the parent directory of $dir: create it, and make $(id -un) its owner"
        touch "$dir.log" "$dir.pid" || die "cannot write $dir.log: make $(id -un) the owner of $(dirname "$dir")"
        # The server reports this, so that stela doctor suggests these scripts.
        export STARTED_BY_STELA_SCRIPTS=1
        # Start a new session, so that closing this terminal or pressing Ctrl-C does not stop the server.
        # shellcheck disable=SC2016
        setsid bash -c 'echo "--- process $$ starts ---"; exec "$@"' start \
            "$bin" "$@" "--role=$role" "--endpoint=$endpoint" "--db_root_path=$dir" </dev/null >>"$dir.log" 2>&1 &
        echo "$!" >"$dir.pid"
        echo "$role $endpoint was started as process $!"
        ;;
    ready)
        [[ -s $dir.pid ]] || die "was not started"
        read -r pid <"$dir.pid"
        deadline=$((SECONDS + timeout_s))
        until process_log | grep -q "^stela $role ready at " || { is_running && is_ready; }; do
            if has_exited; then
                rm -f "$dir.pid"
                reason=$(process_log | grep '^stela: ' | tail -n 1) || reason=$(process_log | tail -n 5)
                die "did not start: ${reason#stela: } (its log is $dir.log)"
            fi
            ((SECONDS < deadline)) \
                || die "is not ready after $timeout_s s; its last message: $(process_log | tail -n 1) (its log is $dir.log)"
            sleep 0.1
        done
        echo "$role $endpoint is ready"
        ;;
    stop)
        if ! is_running; then
            rm -f "$dir.pid"
            ! is_listening \
                || die "was not started by start-all.sh, but another process listens there:" \
                    "stop that process (ss -ltnp shows it)"
            echo "$role $endpoint does not run"
            exit
        fi
        # The process may have exited in the meantime.
        kill -TERM "$pid" 2>/dev/null || true
        deadline=$((SECONDS + timeout_s))
        while is_running; do
            ((SECONDS < deadline)) \
                || die "still runs $timeout_s s after SIGTERM; kill -9 $pid ends it without losing acknowledged writes"
            sleep 0.1
        done
        rm -f "$dir.pid"
        echo "$role $endpoint is stopped"
        ;;
    kill)
        is_running || die "does not run, or was not started by start-all.sh"
        kill -KILL "$pid"
        deadline=$((SECONDS + timeout_s))
        until has_exited; do
            ((SECONDS < deadline)) || die "still runs $timeout_s s after SIGKILL: check its disk"
            sleep 0.02
        done
        echo "$role $endpoint is killed"
        ;;
    state)
        if is_running; then echo "$pid"; fi
        ;;
    used)
        # Report whether the directory has data. Ignore lost+found, which exists on a new volume.
        if [[ -n $(ls -A -I lost+found "$dir" 2>/dev/null) ]]; then echo used; else echo empty; fi
        ;;
    *) die "there is no action $action" ;;
esac
