# shellcheck shell=bash
# `helm test`: checks that the Service and every server are ready, and that a row can be written and read.
# shellcheck source=lib.sh
source "$(dirname "$0")/lib.sh"

IFS=, read -ra endpoints <<<"$SERVICE_ENDPOINT,$STELA_NAMESERVERS"
for ((ordinal = 0; ordinal < TABLET_REPLICAS; ordinal++)); do endpoints+=("$(tablet_endpoint $ordinal)"); done
for endpoint in "${endpoints[@]}"; do retry "$endpoint to be ready" is_ready "$endpoint"; done

table=helm_test_$(date +%s)
ns_client "create $table 0 1 $((TABLET_REPLICAS < 3 ? TABLET_REPLICAS : 3))"
trap 'ns_client "drop $table"' EXIT
ns_client "put $table key 1 $table"
row=$(ns_client "get $table key 1")
[[ $row == *"$table"* ]] || fail "The row was written as $table, but read as: $row"
echo "All servers are ready, and a row was written and read."
