//! What tests of several crates share: a nameserver and a tablet that answer a client as a test tells them to, and
//! waiting for a condition.
//!
//! It depends on `stela-proto` alone, since the unit tests of `stela-common` use it too. A test gives a refusal as the
//! wire has it: `wire::refused(..)`.

// A server that cannot start fails its test.
#![allow(clippy::unwrap_used)]

pub mod fake;
pub mod member;
mod nameserver;
mod server;
mod tablet;
mod until;

pub use member::FakeTablet;
pub use nameserver::{Metadata, Nameserver, table_row};
pub use server::{ClosedPort, Server};
pub use tablet::{Act, Tablet, put_reply, session};
pub use until::{until, until_async};

/// The cluster that the servers belong to, unless a test says otherwise.
pub const CLUSTER: &str = "test";
