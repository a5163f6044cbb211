//! Tests in which recorded and simulated OpenMLDB leaders push their logs to a receiver.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // recorded files are read directly with `std::fs`

mod bad_input;
mod calls;
mod delivery;
mod leaders;
mod nameservers;
mod proxy;
mod recorded;
mod support;
