//! Integration tests that drive tablets through their gRPC interface, against a fake nameserver that the test controls.

#![allow(clippy::unwrap_used)]

mod cluster;
mod conformance;
#[path = "../../../tests/src/crash/image.rs"]
#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
mod image;
mod inspect;
mod interleavings;
mod keys;
mod lossy;
mod lost;
mod nameserver;
mod one;
mod rebuild;
mod removed;
mod set_aside;
mod slow;
mod telling;
mod two;
mod waiting;
mod watch;
