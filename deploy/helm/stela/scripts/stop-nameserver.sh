# shellcheck shell=bash
# The preStop hook of a nameserver. Kubernetes sends SIGTERM when it ends, or kills the pod after its grace period.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

if is_needed "$STELA_ENDPOINT"; then await_ok_to_stop "$STELA_ENDPOINT"; fi

# Nodes route the Service's connections to a terminating pod until they learn of its deletion.
sleep 5
