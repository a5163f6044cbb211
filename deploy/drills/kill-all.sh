#!/usr/bin/env bash
# Kills all nameservers and tablets simultaneously while a writer runs, and starts them again.
#
#   kill-all.sh [ROUNDS]
set -euo pipefail
# shellcheck source=common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
run_drill kill-all
