//! Integration tests that drive tablets through their gRPC interface, against a fake nameserver that the test controls.

#![allow(clippy::unwrap_used)]

mod assignments;
mod cluster;
mod conformance;
mod diverged;
mod fairness;
mod first_contact;
mod fragments;
#[path = "../../../tests/src/crash/image.rs"]
#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
mod image;
mod inspect;
mod interleavings;
mod keys;
mod lossy;
mod lost;
mod nameserver;
mod quotas;
mod rebuild;
mod removed;
mod replication;
mod reports;
mod single_tablet;
mod slow;
mod watch;
