#!/usr/bin/env bash
# Kills the three tablets one after the other while a writer runs, and starts them again.
#
#   kill-tablets.sh [ROUNDS]
set -euo pipefail
# shellcheck source=common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
run_drill kill-tablet --down 3
