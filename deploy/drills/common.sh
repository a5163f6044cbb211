# shellcheck shell=bash
# What all drill scripts share: their argument, the binary, and the call of `stela drill`.
#
# The last line of a drill begins with PASS (status 0), FAIL (1) or UNKNOWN (2: it could not run).
#   openmldb_bin_path   the binary to test; default: target/release/stela, target/debug/stela, or that of env.sh
#   drill_untimed=1     print times without checking them: for a machine that is busy with other work

drill=$(basename "$0" .sh)
deploy=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
rounds=${1:-2}
[[ $rounds =~ ^[1-9][0-9]{0,3}$ ]] || { echo "$drill: the number of rounds must be between 1 and 9999" >&2; exit 1; }

preferred_bin=${openmldb_bin_path-}
unset openmldb_bin_path
for built in "$deploy"/../target/{release,debug}/stela; do
    if [[ -z $preferred_bin && -x $built ]]; then preferred_bin=$built; fi
done
# shellcheck source=../lib.sh
source "$deploy/lib.sh"
export openmldb_bin_path=${preferred_bin:-$openmldb_bin_path}
# Checks the binary, and sets bin.
find_binary

# A drill fails if reads and writes do not recover within this time after a failure.
recovery_limit_ms=10000

# run_drill SCENARIO FLAG...: becomes a drill on a temporary cluster.
run_drill() {
    local limits=(--max-pause "${recovery_limit_ms}ms")
    [[ -z ${drill_untimed-} ]] || limits=()
    exec "$bin" drill "$@" --rounds "$rounds" --name "$drill" "${limits[@]}"
}
