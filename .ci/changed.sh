# shellcheck shell=bash
# Runs the tiers that the changes since a commit affect, including uncommitted changes and new files.
source .ci/lib.sh
need_program git git

base=${1-'@{upstream}'}
ancestor=$(git merge-base HEAD "$base" 2>/dev/null) ||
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

for tier in "${chosen[@]}"; do
    part .ci/run "$tier"
done
check_parts
