//! Serves a connection that has logged in.

pub mod connection;
mod portals;
