#!/usr/bin/env bash
# Starts the servers in the hosts file that are not running, waits until each is ready, and recovers the cluster:
#
#   start-all.sh [HOST:PORT...]      starts only the given servers, and skips the recovery
#
# If no tablet has data yet, the script bootstraps the cluster. Tablets start only after the nameservers have formed a
# Raft group, so an interrupted bootstrap can be retried.
set -euo pipefail
# shellcheck source=lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

find_binary
read_hosts
nameservers=$(nameservers_of_hosts)
[[ -z $zk_cluster || $zk_cluster == "$nameservers" ]] \
    || die "zk_cluster is $zk_cluster, but $stela_hosts has the nameservers $nameservers: correct one of them, or leave zk_cluster empty"
lock_hosts

# Sets `used` to "used" if any server of a role has data, and to "empty" otherwise. Fails if a server cannot be checked,
# unless the selected servers prove that the cluster exists.
check_for_data() {
    local at word
    used=empty
    for at in "${!roles[@]}"; do
        [[ ${roles[at]} == "$1" ]] || continue
        if ! word=$(server "$at" used); then
            subset_has_data || die "cannot read the directory of ${endpoints[at]}, see above"
            word=used
        fi
        [[ $word == empty ]] || used=used
    done
}

# Succeeds if only a subset of the servers was selected, and all of them have data.
subset_has_data() {
    local at
    ((${#picked[@]} < ${#roles[@]})) || return 1
    for at in "${picked[@]}"; do
        [[ $(server "$at" used) == used ]] || return 1
    done
}

# start ROLE FLAG...: starts the chosen servers of a role, and waits until they are ready.
start() {
    local role=$1 at of_role=()
    shift
    for at in "${picked[@]}"; do
        [[ ${roles[at]} != "$role" ]] || of_role+=("$at")
    done
    chosen=("${of_role[@]}")
    ((${#chosen[@]})) || return 0
    for at in "${chosen[@]}"; do
        launch "$at" "$@"
    done
    await_ready || die "not all servers run: correct the error above and start again; running servers continue"
}

choose "$@"
picked=("${chosen[@]}")
bootstrap_flags=()
nameservers_chosen=0
for at in "${picked[@]}"; do
    [[ ${roles[at]} == tablet ]] || nameservers_chosen=1
done
# Only a nameserver can bootstrap a cluster, so starting only tablets does not contact any other host.
if ((nameservers_chosen)); then
    check_for_data tablet
    if [[ $used == empty ]]; then
        bootstrap_flags=(--bootstrap)
    else
        check_for_data nameserver
    fi
    [[ $used != empty || ${#bootstrap_flags[@]} != 0 ]] \
        || die "the nameservers' directories are all empty, but tablets have data: mount the nameservers' disks; \
a new cluster could not read the tablets' data"
fi
start nameserver "${bootstrap_flags[@]}"
start tablet
exec 9<&-
(($#)) || exec "$deploy_dir/recoverdata.sh"
