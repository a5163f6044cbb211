# shellcheck shell=bash
# The hook before an upgrade or a rollback. It drains the tablets that the change would remove. If it fails, Helm
# changes nothing.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

# The count comes from Kubernetes, so that an upgrade that removes no tablet also works while Stela is down.
scale=$(kubernetes_api GET "/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$RELEASE_NAME-tablet/scale")
current=0
if [[ $scale =~ \"spec\":\{\"replicas\":([0-9]+) ]]; then current=${BASH_REMATCH[1]}; fi
if ((current <= TABLET_REPLICAS)); then
    echo "No tablet is removed."
    exit
fi

endpoints=$(surplus_tablets | paste -sd,) || fail "Tablets cannot be removed while the nameservers are unavailable."
[ -n "$endpoints" ] || exit 0

# Only one job can run. The drain of an upgrade that timed out may still be in progress.
has_no_running_job() {
    local jobs
    jobs=$(stela ops list --output json) && [[ $jobs != *'"kDoing"'* && $jobs != *'"kInited"'* ]]
}
retry "the running job to end" has_no_running_job

command=(stela ops scalein --endpoints "$endpoints")
remedy="Correct the cause above and repeat the upgrade, or drain the tablets yourself:
    kubectl --namespace $NAMESPACE exec $RELEASE_NAME-nameserver-0 -- ${command[*]} --wait $PEER_FLAG"
"${command[@]}" --dry-run || fail "The replicas do not fit on $TABLET_REPLICAS tablets, so none was removed. $remedy"
"${command[@]}" --wait || fail "Draining failed, so no tablet was removed. $remedy"
