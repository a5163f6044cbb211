# shellcheck shell=bash
# The init container of a server. Unlike the server, it has a token for the Kubernetes API: prepare.sh ROLE
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

save_zone() {
    local node zone=
    node=$(kubernetes_api GET "/api/v1/nodes/$NODE_NAME") || return
    if [[ $node =~ \""$ZONE_LABEL"\":\"([^\"]*)\" ]]; then zone=${BASH_REMATCH[1]}; fi
    echo "$zone" >/run/stela/zone
    echo "The zone of the node $NODE_NAME is ${zone:-unknown, because it has no label $ZONE_LABEL}"
}

# Helm does not own this ConfigMap, so it survives upgrades, rollbacks and `helm uninstall`, as the volume claims do.
record_bootstrap() {
    local name=$RELEASE_NAME-bootstrapped
    kubernetes_api PATCH "/api/v1/namespaces/$NAMESPACE/configmaps/$name?fieldManager=stela&force=true" "
apiVersion: v1
kind: ConfigMap
metadata:
  name: '$name'
  labels: {app.kubernetes.io/name: stela, app.kubernetes.io/instance: '$RELEASE_NAME'}
data: {time: '$(date -u +%FT%TZ)'}" >/dev/null
}

# A rollback may remove these scripts from the ConfigMap while this pod still needs them.
cp "$(dirname "$0")"/{leave,lib,ready,stop,stop-nameserver}.sh /run/stela

# The kubelet also runs the preStop hooks before it restarts a pod's sandbox, which keeps this directory.
rm -f /run/stela/deleted

[ -z "$ZONE_LABEL" ] || retry "the labels of the node $NODE_NAME" save_zone

# No tablet starts before the bootstrap is recorded. A cluster that has ever stored a row is therefore never bootstrapped
# again, even if the installation was interrupted.
if [[ $1 == tablet && -z ${BOOTSTRAPPED_AT:-} ]]; then
    retry "the nameservers to create the cluster" has_ready_nameserver
    retry "the Kubernetes API to record the bootstrap" record_bootstrap
fi
