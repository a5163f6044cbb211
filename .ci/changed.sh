# shellcheck shell=bash
# Runs the tiers that the changes since a commit affect, including uncommitted changes and new files.
source .ci/lib.sh
need_program git git

# The upstream of a topic branch is that branch itself, which has all changes once they are pushed.
base=${1-origin/HEAD}
ancestor=$(git merge-base --end-of-options HEAD "$base" 2>/dev/null) ||
    fail "'$base' is not a commit that shares history with HEAD: name the commit before your changes, as in .ci/run changed HEAD~3"

# A renamed file counts under both of its paths.
paths=$(git -c core.quotePath=false diff --name-only --no-renames "$ancestor" &&
    git -c core.quotePath=false ls-files --others --exclude-standard)
affected=$(.ci/affected <<<"$paths")
if [ -z "$affected" ]; then
    echo "== Nothing has changed since $(git rev-parse --short "$ancestor"), so no tier runs"
    exit 0
fi

chosen=()
while read -r tier path; do
    echo "== Chosen: $tier, because of $path"
    chosen+=("$tier")
done <<<"$affected"

while read -r path; do
    case $path in
    .github/* | .ci/nightly.sh) nightly_part=workflow_lint ;;
    deny.toml) nightly_part=dependency_audit ;;
    tests/fuzz/*) nightly_part=fuzzing ;;
    tests/bench/regression | tests/bench/request_kinds.py) nightly_part=cpu_regression ;;
    tests/bench/cost) nightly_part=instruction_budget ;;
    *) continue ;;
    esac
    echo "== Not checked: $path, which needs .ci/run nightly $nightly_part"
done <<<"$paths"

for tier in "${chosen[@]}"; do
    part .ci/run "$tier"
done
check_parts
