# shellcheck shell=bash
# The drills tier: every drill in its short form and optimized, the upgrade from the previous release, the operators'
# scripts, and the simulations with their checks of coverage.
source .ci/lib.sh
need_rust
need_drill_tools

step "compiling the release build and the previous release"
build_release
target/release/stela-tests build-previous-release

# The drills must ignore the cluster that an operator's settings name. They fail if they use these.
export stela_env=$PWD/target/operator-env.sh
printf '%s\n' zk_cluster=127.0.0.1:1 zk_root_path=/operator stela_hosts=/nonexistent >"$stela_env"

# The detection drills mostly wait, so the simulations use the idle time beside them.
simulations() {
    local simulate=(chrt --idle 0 target/release/stela-tests)
    part "${simulate[@]}" placement --seeds 500
    part "${simulate[@]}" sim --seeds 500
    part "${simulate[@]}" sim --splits
    part "${simulate[@]}" standby-sim --seeds 4000
    part in_memory chrt --idle 0 target/release/stela-nameserver-sim --mistakes --seeds 20000
    check_parts
}
# Unlike a background job, a process substitution receives an interrupt from the terminal.
: <(simulations >target/simulations.log 2>&1)
simulating=$!
part in_memory target/release/stela-tests suite --group detection
wait "$simulating" || failed_parts+=(simulations)
cat target/simulations.log

part in_memory target/release/stela-tests suite --group failover,correctness,speed
for script in rolling-restart kill-tablets kill-all manual-failover switchover; do
    part in_memory "deploy/drills/$script.sh" 1
done
previous=target/versions/$(git rev-parse "$(awk 'END { print $3 }' tests/released/releases.txt)")
for auto_failover in true false; do
    part in_memory tests/upgrade-by-restart "$previous/stela" target/release/stela $auto_failover
done
for settings in --min-insync=1 --min-insync=majority --secure; do
    for scenario in rolling-restart kill-tablet 'kill-tablet --down=3' kill-nameserver kill-all \
        'manual-failover --manual-recovery'; do
        # shellcheck disable=SC2086
        part in_memory target/release/stela drill $scenario $settings --downtime=500ms --max-pause=10s
    done
done
check_parts
