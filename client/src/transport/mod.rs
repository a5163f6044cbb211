//! Carries requests to the servers.
//!
//! The [`driver`] thread owns all sockets. A [`site`] is the cluster in use, with its [`identity`] and a [`connection`]
//! to each tablet. [`in_flight`] bounds the pending bytes, and [`connection_pin`] keeps the writes to a partition in
//! order. A request to a tablet is a [`call`] in a frame, and one to a nameserver is a [`unary`] RPC.

pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod connection_pin;
pub(crate) mod driver;
mod identity;
pub(crate) mod in_flight;
pub(crate) mod site;
pub(crate) mod unary;
