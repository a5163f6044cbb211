# shellcheck shell=bash
# The SQL tier: format, lints and tests of stela-sql, which has its own workspace.
source .ci/lib.sh
need_rust clippy rustfmt
need_python
need_program javac default-jdk-headless
need_debian_for cli/sql/test

# with_clippy COMMAND...: makes Clippy check the crates while it compiles them, which saves a pass over DataFusion.
with_clippy() { RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings "$@"; }

step format
cargo fmt --manifest-path cli/sql/Cargo.toml --check

step "compiling with clippy"
with_clippy build_debug
with_clippy build_sql

part with_clippy cargo_sql test
part in_memory with_clippy cli/sql/test
check_parts
