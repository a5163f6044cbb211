#!/usr/bin/env bash
# Restarts all servers one after the other while a writer runs. No request may fail.
#
#   rolling-restart.sh [ROUNDS]
set -euo pipefail
# shellcheck source=common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
run_drill rolling-restart
