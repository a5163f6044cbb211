# shellcheck shell=bash
# The default tier: format, lints, documentation, the Rust tests and the Python client.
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

step Python
in_memory with_clippy python/test

wait "$doc" || fail "rustdoc failed: its errors are among the output of the tests"

step "shell scripts"
.ci/shellcheck
