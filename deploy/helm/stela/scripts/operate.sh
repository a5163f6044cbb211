#!/bin/bash
# Runs a drill or a rolling restart on the release: operate.sh drill SCENARIO [FLAG...] | cluster restart [FLAG...]
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

# The kubelet delays the restart of a container that keeps crashing by up to five minutes.
timeout=(--step-timeout=6m)
[[ $* != *--step[-_]timeout* ]] || timeout=()
exec stela "$@" --nameservers="$STELA_NAMESERVERS" --cluster="$STELA_CLUSTER" --hook="$(dirname "$0")/hook.sh" \
    "${timeout[@]}" ${PEER_FLAG:+"$PEER_FLAG"}
