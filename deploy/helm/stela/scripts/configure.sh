# shellcheck shell=bash
# The hook after an installation, an upgrade or a rollback. It applies the settings that are stored in the cluster.
# Every step is idempotent.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

has_all_tablets() {
    local tablets ordinal
    tablets=$(list_tablets) || return
    for ((ordinal = 0; ordinal < TABLET_REPLICAS; ordinal++)); do
        [[ $tablets == *"\"endpoint\":\"$(tablet_endpoint $ordinal)\""* ]] || return
    done
}

add_admin() {
    local users output
    users=$(stela user list --output json) || return
    [[ $users != *"\"user\":\"$ADMIN_USER\""* ]] || return 0
    if ! output=$(stela user add "$ADMIN_USER" --role admin 2>&1 </etc/stela/admin/password); then
        # A standby may get its users from the primary.
        [[ $output == *"is a standby"* ]] || { echo "$output" >&2 && return 1; }
    fi
    echo "$output"
}

# Once a login is required, the users are left alone, because the operator may have removed the first administrator.
secure_cluster() {
    local access
    access=$(stela access show --output json) || return
    if [[ $access != *'"login":"required"'* ]]; then
        add_admin || return
    elif [[ -z ${STELA_TLS_CA:-} || $access == *'"tls":"required"'* ]]; then
        return 0
    fi
    stela access on ${STELA_TLS_CA:+--tls}
}

# The nameservers reject this while a tablet is running or has replicas.
forget_surplus_tablets() {
    local endpoints endpoint
    endpoints=$(surplus_tablets) || return
    for endpoint in $endpoints; do stela cluster forget "$endpoint" || return; done
}

# A new cluster requires a login from its start. An existing cluster or an older image is secured here, before any step
# that a pending tablet could block.
[ -z "$ADMIN_USER" ] || retry "authentication to be enabled" secure_cluster

# A table that is created before all tablets have registered would get fewer replicas.
retry "$TABLET_REPLICAS tablets to register" has_all_tablets
if (($#)); then retry "the backup schedule to be set" stela backup schedule "$@"; fi
retry "the removed tablets to stop" forget_surplus_tablets
echo "The cluster is configured."
