# shellcheck shell=bash
# The default tier: format, lints, documentation, the Rust tests, the Python client and the simulation of the nameservers.
source .ci/lib.sh
need_rust clippy rustfmt
need_python
need_program curl curl

step format
cargo fmt --all --check

step clippy
cargo clippy --workspace --all-targets --locked -- --deny warnings

step "the test command of the README"
cargo test --workspace

step "Python, documentation and the simulation of the nameservers"
# The Python tests mostly wait, so the others use the idle time beside them.
RUSTDOC=$PWD/.ci/rustdoc nice -n 10 cargo test --quiet --workspace --doc --locked &
doc=$!
trap wait EXIT
in_memory nice -n 10 target/debug/stela-nameserver-sim --seeds 200 >target/nameserver-simulation.log 2>&1 &
simulating=$!
in_memory python/test
wait "$simulating" || fail "the simulation of the nameservers failed: $(cat target/nameserver-simulation.log)"

wait "$doc" || fail "rustdoc failed: its errors are among the output of the tests"

step "shell scripts"
.ci/shellcheck
