//! Runs a program in a pseudoterminal, to get the output that a person would see.

pub use stela_test_support::process::Terminal;
