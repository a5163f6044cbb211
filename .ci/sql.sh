# shellcheck shell=bash
# The SQL tier: format, lints and tests of stela-sql, which has its own workspace.
source .ci/lib.sh
need_rust clippy rustfmt
need_python
need_program javac default-jdk-headless
need_debian_for cli/sql/test

step format
cargo fmt --manifest-path cli/sql/Cargo.toml --check

step "compiling with clippy"
build_debug
build_sql

part with_clippy cargo_sql test
part in_memory with_clippy cli/sql/test
check_parts
