//! This crate has no code. Its manifest enables every feature that any crate of the workspace needs from a dependency.
//!
//! Cargo selects features by the crates that a command builds, and compiles a dependency, with everything above it,
//! once for each selection. The binary, the Python module and the tests of every crate depend on this crate, so
//! `cargo build`, `cargo test -p CRATE` and `cargo test --workspace` share their artifacts. Libraries have it only as a
//! development dependency, so applications that use the client do not inherit it.
//!
//! `tests/tests/it/features.rs` checks that the manifest is complete, and names what it lacks.
