# shellcheck shell=bash
# The drills tier: every drill in its short form, optimized and timed, and the upgrades from each release.
source .ci/lib.sh
need_rust
need_program git git
need_program prometheus prometheus
need_s3rver

step "compiling the release build"
build_release

step drills
in_memory target/release/stela-tests suite
