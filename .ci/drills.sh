# shellcheck shell=bash
# The drills tier: every drill in its short form, optimized and timed, the upgrades from each release, and the
# simulations of placement, of splits and of replication between clusters.
source .ci/lib.sh
need_rust
need_program git git
need_program ip iproute2
need_program prometheus prometheus
need_object_stores

step "compiling the release build"
build_release

part target/release/stela-tests placement --seeds 500
part target/release/stela-tests sim --splits
part target/release/stela-tests standby-sim
part in_memory target/release/stela-tests suite

for script in rolling-restart kill-tablets kill-all manual-failover switchover; do
    part in_memory "deploy/drills/$script.sh" 1
done
check_parts
