# shellcheck shell=bash
# The sidecar of a tablet. If the pod is deleted because its StatefulSet has shrunk, the sidecar keeps the tablet
# running until it is drained. This covers tools that do not wait for drain.sh, such as `kubectl apply`. Any other
# deletion waits until the cluster can do without the tablet. The pod's grace period limits all waiting.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"
ORDINAL=${POD_NAME##*-}
MAX_DENIALS=5
MIN_API_WAIT_SECONDS=60

# The container's preStop hook creates the file, in case SIGTERM arrives before the trap is set.
wait_for_deletion() {
    sleep infinity 9>&- &
    trap 'kill $! 2>/dev/null || true' TERM
    [ -e /run/stela/deleted ] || wait $! || true
}

record_first_api_answer() {
    until statefulset_size &>/dev/null; do sleep 30; done
    : >/run/stela/api-answered
}

# Waiting is futile if a network policy has always blocked the API, or if no nameserver is left to drain this tablet.
is_api_worth_waiting_for() { [ -e /run/stela/api-answered ] && any_responds "$STELA_NAMESERVERS" /livez; }

# Sets TABLET_REPLICAS to the size of the StatefulSet, and waits while that is unknown. An uninstallation revokes the
# token, and counts as size 0. Without a StatefulSet, or if waiting is futile, the last known size remains.
refresh_size() {
    local size status denials=0 deadline=$((SECONDS + MIN_API_WAIT_SECONDS))
    while ((SECONDS < deadline)) || is_api_worth_waiting_for; do
        status=0
        size=$(statefulset_size) || status=$?
        case $status in
            0) TABLET_REPLICAS=$size && return ;;
            # An API server that is starting may deny a valid token.
            "$API_DENIED") if ((++denials == MAX_DENIALS)); then TABLET_REPLICAS=0 && return; fi ;;
            "$API_NOT_FOUND") return 0 ;;
            *) denials=0 ;;
        esac
        sleep 2
    done
}

# Size 0 stops the cluster, and leaves no tablet to drain to.
is_surplus() { ((TABLET_REPLICAS > 0 && ORDINAL >= TABLET_REPLICAS)); }

is_drained() {
    local tablets tablet
    tablets=$(list_tablets) || return
    tablet=$(grep -F "\"endpoint\":\"$(tablet_endpoint "$ORDINAL")\"" <<<"$tablets") || return 0
    [[ $tablet == *'"replicas":0'[,\}]* && $tablet == *'"leaving":true'* ]]
}

# One job drains all surplus tablets, so that no replica moves from one of them to another.
start_drain() {
    local endpoints
    endpoints=$(surplus_tablets | paste -sd,) || return
    stela ops scalein --endpoints "$endpoints" --dry-run && stela ops scalein --endpoints "$endpoints"
}

have_lower_tablets_restarted() {
    local ordinal pod
    refresh_size
    for ((ordinal = 0; ordinal < ORDINAL && ordinal < TABLET_REPLICAS; ordinal++)); do
        # The Role does not cover pods that `kubectl scale` has added.
        pod=$(kubernetes_api GET "/api/v1/namespaces/$NAMESPACE/pods/$RELEASE_NAME-tablet-$ordinal") ||
            { (($? == API_DENIED)) && continue; } || return
        [[ $pod != *'"deletionTimestamp":'* && $pod =~ \"type\":\"Ready\"[^}]*\"status\":\"True\" ]] || return
    done
}

exec 9>/run/stela/drain.lock
flock 9
(exec 9>&- && record_first_api_answer) &
wait_for_deletion

# The first tablet is never surplus.
TABLET_REPLICAS=0
((ORDINAL == 0)) || refresh_size
if ! is_surplus; then
    # If the whole cluster is stopping, no tablet waits for another.
    endpoint=$(tablet_endpoint "$ORDINAL")
    if is_needed "$endpoint" && size=$(statefulset_size) && ((size > 0)); then await_ok_to_stop "$endpoint"; fi
    exit
fi

echo "The StatefulSet has shrunk to $TABLET_REPLICAS tablets, so this tablet keeps serving until it is drained."
while is_surplus; do
    if has_no_running_job; then
        if is_drained; then exit; fi
        start_drain || echo "The drain cannot start yet. Correct the cause above, or restore the number of tablets." >&2
    fi
    sleep 5
    refresh_size
done

# Kubernetes cannot undo a deletion. The tablets that stay still have replicas, so they restart one at a time.
retry "the tablets with lower numbers to be ready" have_lower_tablets_restarted
