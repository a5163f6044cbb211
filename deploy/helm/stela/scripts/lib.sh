# shellcheck shell=bash
# Functions that the chart's scripts share. They need only what the Stela image contains.
set -euo pipefail
shopt -s inherit_errexit

# The exit statuses with which kubernetes_api reports a definite answer. Any other failure is 1.
API_DENIED=3
API_NOT_FOUND=4

fail() {
    echo "$*" >&2
    exit 1
}

# retry DESCRIPTION COMMAND...: runs the command until it succeeds. The pod's owner limits the time.
retry() {
    local attempt=0
    until "${@:2}"; do
        ((attempt++ % 15)) || echo "Waiting for $1" >&2
        sleep 2
    done
}

API_ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount
API_NAME=kubernetes.default.svc

# Prints the headers that every request to the Kubernetes API needs, without a final line break.
api_headers() { printf 'Host: %s\r\nAuthorization: Bearer %s' $API_NAME "$(<$API_ACCOUNT/token)"; }

# Sends standard input to the Kubernetes API, and prints the response. The image has no HTTP client.
connect_to_api() {
    local host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host=[$host]
    timeout 10 openssl s_client -quiet -verify_quiet -verify_return_error -CAfile $API_ACCOUNT/ca.crt \
        -servername $API_NAME -verify_hostname $API_NAME -connect "$host:$KUBERNETES_SERVICE_PORT"
}

# kubernetes_api METHOD PATH [BODY]: prints the body of a successful response. PATCH is a server-side apply. This uses
# HTTP/1.0, because its responses are not chunked.
kubernetes_api() {
    local body=${3:-} response
    response=$(
        {
            printf '%s\r\n' "$1 $2 HTTP/1.0" "$(api_headers)" \
                "Accept: application/json" "Content-Type: application/apply-patch+yaml" "Content-Length: ${#body}" ""
            printf %s "$body"
        } | connect_to_api
    ) || true
    if [[ $response != HTTP/1.?\ 20[01]\ * ]]; then
        echo "The Kubernetes API request $1 $2 failed: ${response##*$'\r\n\r\n'}" >&2
        [[ $response != HTTP/1.?\ 40[13]\ * ]] || return $API_DENIED
        [[ $response != HTTP/1.?\ 404\ * ]] || return $API_NOT_FOUND
        return 1
    fi
    echo "${response#*$'\r\n\r\n'}"
}

# Prints the number of tablets that the StatefulSet asks for. Fails like kubernetes_api.
statefulset_size() {
    local scale
    scale=$(kubernetes_api GET "/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$RELEASE_NAME-tablet/scale") || return
    # Kubernetes omits a size of 0.
    [[ $scale =~ \"spec\":\{(\"replicas\":([0-9]+))?[,}] ]] || return
    echo "${BASH_REMATCH[2]:-0}"
}

# responds HOST:PORT PATH: succeeds if the server answers with status 200.
responds() {
    # shellcheck disable=SC2016
    timeout 3 bash -c 'exec 3<>"/dev/tcp/${0%:*}/${0##*:}" && printf "GET $1 HTTP/1.0\r\nHost: $0\r\n\r\n" >&3 &&
        read -r _ status _ <&3 && [ "$status" = 200 ]' "$1" "$2" 2>/dev/null
}

is_ready() { responds "$1" /readyz; }

# any_responds ENDPOINT,... PATH: asks the servers concurrently, so that their timeouts do not add up in a probe.
any_responds() {
    local endpoint responding
    responding=$(
        for endpoint in ${1//,/ }; do responds "$endpoint" "$2" && echo "$endpoint" & done
        wait
    )
    [ -n "$responding" ]
}

has_ready_nameserver() { any_responds "$STELA_NAMESERVERS" /readyz; }

# Commands read the certificate's variables, but take the peer secret only as a flag.
PEER_FLAG=${STELA_PEER_SECRETS:+--peer_secrets=$STELA_PEER_SECRETS}
stela() { command stela "$@" ${PEER_FLAG:+"$PEER_FLAG"}; }

ns_client() { stela ns-client --interactive=false --strict_exit --output=json --cmd="$1"; }

has_no_running_job() {
    local jobs
    jobs=$(stela ops list --output json) && [[ $jobs != *'"kDoing"'* && $jobs != *'"kInited"'* ]]
}

# is_needed ENDPOINT: succeeds if the nameservers answer that the cluster cannot do without this server now.
is_needed() {
    has_ready_nameserver && [[ $(stela ops ok-to-stop "$1" --allow-single-replica --timeout 5) == "not ok to stop"* ]]
}

# Waits for as long as the cluster's recovery makes progress. Kubernetes cannot undo a deletion, so this never fails.
await_ok_to_stop() { stela ops ok-to-stop "$1" --allow-single-replica --wait || true; }

tablet_endpoint() { echo "$RELEASE_NAME-tablet-$1.$TABLET_DOMAIN:9527"; }

# Prints the object of each tablet in `showtablet` on its own line.
list_tablets() { ns_client showtablet | sed 's/},{/}\n{/g'; }

# Prints the endpoints of the registered tablets whose ordinal is TABLET_REPLICAS or higher.
surplus_tablets() {
    local tablets line pattern="\"endpoint\":\"$RELEASE_NAME-tablet-([0-9]+)\\.$TABLET_DOMAIN:"
    tablets=$(list_tablets) || return
    while read -r line; do
        if [[ $line =~ $pattern ]] && ((BASH_REMATCH[1] >= TABLET_REPLICAS)); then
            tablet_endpoint "${BASH_REMATCH[1]}"
        fi
    done <<<"$tablets"
}
