# shellcheck shell=bash
# The hook before an upgrade, a rollback or an Argo CD sync. It drains the tablets that the change would remove. If it
# fails, the StatefulSets remain unchanged.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

# Tablets that were scaled to 0 keep their replicas, and cannot be drained until they run again.
check_stopped_tablets() {
    local tablets endpoints endpoint
    if ! tablets=$(list_tablets) || ! endpoints=$(surplus_tablets); then
        fail "The stopped tablets cannot be listed. Start them with kubectl scale, and repeat the upgrade."
    fi
    for endpoint in $endpoints; do
        [[ $(grep -F "\"endpoint\":\"$endpoint\"" <<<"$tablets") == *'"replicas":0'[,\}]* ]] ||
            fail "The stopped tablet $endpoint has replicas. Start all tablets with kubectl scale, then repeat this."
    done
}

may_remove_tablets() {
    local size status=0
    size=$(statefulset_size) || status=$?
    case $status in
        # The size comes from Kubernetes, so that an upgrade that removes no tablet also works while Stela is down.
        0)
            if ((size == 0)) && has_ready_nameserver; then check_stopped_tablets; fi
            ((size > TABLET_REPLICAS))
            ;;
        # Either nothing is installed yet, or the StatefulSet was deleted with --cascade=orphan and its pods still run.
        "$API_NOT_FOUND") has_ready_nameserver ;;
        *) fail "The number of tablets is unknown. Correct the cause above and repeat the upgrade." ;;
    esac
}

if ! may_remove_tablets; then
    echo "No tablet is removed."
    exit
fi

endpoints=$(surplus_tablets | paste -sd,) || fail "Tablets cannot be removed while the nameservers are unavailable."
[ -n "$endpoints" ] || exit 0

# Only one job can run. The drain of an upgrade that timed out may still be in progress.
retry "the running job to end" has_no_running_job

command=(stela ops scalein --endpoints "$endpoints")
remedy="Correct the cause above and repeat the upgrade, or drain the tablets yourself:
    kubectl --namespace $NAMESPACE exec $RELEASE_NAME-nameserver-0 -- ${command[*]} --wait $PEER_FLAG"
"${command[@]}" --dry-run || fail "The replicas do not fit on $TABLET_REPLICAS tablets, so none was removed. $remedy"
"${command[@]}" --wait || fail "Draining failed, so no tablet was removed. $remedy"
