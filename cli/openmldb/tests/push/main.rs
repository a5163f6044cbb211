//! Leaders, recorded and played, that push their logs to a receiver.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // recorded files are read as they are

mod bad_input;
mod calls;
mod delivery;
mod leaders;
mod nameservers;
mod proxy;
mod recorded;
mod support;
