# shellcheck shell=bash
# The default tier: format, lints, documentation, the Rust tests and the Python client.
source .ci/lib.sh
need_rust clippy rustfmt
need_python

step format
cargo fmt --all --check

step "compiling with clippy"
build_debug

step "Rust tests and documentation"
# The documentation is built with the CPU time that the tests leave unused.
CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 RUSTDOCFLAGS="-D warnings" nice -n 19 \
    cargo doc --quiet --workspace --no-deps --locked &
doc=$!
trap wait EXIT
in_memory with_clippy cargo test --workspace --locked
wait "$doc" || fail "cargo doc failed: its errors are among the output of the tests"

step Python
in_memory with_clippy python/test

step "shell scripts"
.ci/shellcheck
