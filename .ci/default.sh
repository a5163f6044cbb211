# shellcheck shell=bash
# The default tier: format, lints, documentation, the Rust tests, the Python client and the simulation of the nameservers.
source .ci/lib.sh
need_rust clippy rustfmt
need_python
need_program curl curl

step format
cargo fmt --all --check

step "compiling with clippy"
build_debug

step "Rust tests and documentation"
# The documentation of the libraries is built beside the tests. At the lowest priority, a busy machine would starve it.
RUSTDOC=$PWD/.ci/rustdoc with_clippy nice -n 5 cargo test --quiet --workspace --doc --locked &
doc=$!
trap wait EXIT
in_memory with_clippy cargo test --workspace --locked

step "Python and the simulation of the nameservers"
# The Python tests mostly wait, so the simulation uses the idle time beside them.
in_memory nice -n 10 target/debug/stela-nameserver-sim --seeds 200 >target/nameserver-simulation.log 2>&1 &
simulating=$!
in_memory with_clippy python/test
wait "$simulating" || fail "the simulation of the nameservers failed: $(cat target/nameserver-simulation.log)"

wait "$doc" || fail "rustdoc failed: its errors are among the output of the tests"

step "shell scripts"
.ci/shellcheck
