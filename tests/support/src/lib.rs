//! Test helpers shared by several crates: fake nameservers and tablets, a harness for child processes ([`process`]),
//! a limit on concurrent clusters ([`slots`]), and polling for a condition ([`Poller`]).
//!
//! This crate must not depend on `stela-common`, whose unit tests use it too. A test therefore specifies an error in
//! its wire form, with `wire::refused(..)`.

// A server that cannot start fails its test.
#![allow(clippy::unwrap_used)]

pub mod fake;
pub mod member;
mod nameserver;
pub mod process;
mod server;
pub mod slots;
mod tablet;
mod until;

pub use member::FakeTablet;
pub use nameserver::{Metadata, Nameserver, table_row};
pub use server::{ClosedPort, Server, listen, serve};
pub use tablet::{CallAction, Tablet, put_reply, session};
pub use until::{Poller, until, until_async};

/// The name of the cluster that the servers belong to, unless a test sets another.
pub const CLUSTER: &str = "test";
