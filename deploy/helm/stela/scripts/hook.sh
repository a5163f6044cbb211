#!/bin/bash
# The hook of `stela drill` and `stela cluster restart`: hook.sh stop|kill|start nameserver|tablet HOST:PORT
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

# Succeeds if every server's pod is ready. That includes the time for which DNS caches keep its former address.
are_all_pods_ready() {
    local role set
    for role in nameserver tablet; do
        set=$(kubernetes_api GET "/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$RELEASE_NAME-$role") || exit
        [[ $set =~ \"replicas\":([0-9]+),\"readyReplicas\":([0-9]+) ]] || return 1
        ((BASH_REMATCH[1] == BASH_REMATCH[2])) || return 1
    done
}

is_deleted() {
    local description status=0
    description=$(kubernetes_api GET "$pod" 2>/dev/null) || status=$?
    ((status == API_NOT_FOUND)) || [[ $status = 0 && $description != *'"deletionTimestamp":'* ]]
}

# Nothing within a pod can send SIGKILL to its process 1, and a deletion always begins with SIGTERM. A server exits
# immediately at its second SIGTERM, so this sends them until the container has ended.
crash() {
    local script='for%28%28i%3D0%3Bi%3C1000000%3Bi%2B%2B%29%29%3Bdo%20kill%201%3Bdone' response
    response=$(
        printf '%s\r\n' "GET $pod/exec?container=stela&stderr=true&command=bash&command=-c&command=$script HTTP/1.1" \
            "$(api_headers)" "Connection: Upgrade" "Upgrade: websocket" "Sec-WebSocket-Version: 13" \
            "Sec-WebSocket-Key: $(openssl rand -base64 16)" "Sec-WebSocket-Protocol: v4.channel.k8s.io" "" |
            connect_to_api | tr -cd '[:print:]\n'
    ) || true
    [[ $response == 'HTTP/1.1 101 '* ]] || fail "Kubernetes did not run a command in $name: $response"
}

name=${3%%.*}
[[ $name =~ ^"$RELEASE_NAME-$2"-[0-9]+$ && $3 == "$name.$RELEASE_NAME-$2.$NAMESPACE.svc."* ]] ||
    fail "$3 is not a $2 of the release $RELEASE_NAME in the namespace $NAMESPACE"
pod=/api/v1/namespaces/$NAMESPACE/pods/$name

case $1 in
stop)
    retry "all pods to be ready" are_all_pods_ready
    kubernetes_api DELETE "$pod" >/dev/null
    retry "the end of the pod $name" is_deleted
    ;;
kill) crash ;;
# Kubernetes replaces a pod and restarts a container on its own.
start) ;;
*) fail "unknown action $1" ;;
esac
