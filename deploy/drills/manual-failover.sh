#!/usr/bin/env bash
# Follows OpenMLDB's manual procedures with auto_failover off, after one tablet and after all tablets were killed.
#
#   manual-failover.sh [ROUNDS]
set -euo pipefail
# shellcheck source=common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
run_drill manual-failover --manual-recovery
