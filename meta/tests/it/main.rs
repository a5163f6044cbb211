//! Integration tests that run several nameservers in one process, each with its own runtime, directory and port.
//!
//! They cover bootstrap, proposals at any member, kills and restarts, wiped, moved and restored directories, membership
//! changes, and starts that must fail.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // test helpers may panic, and corrupt files on purpose

mod by_hand;
mod control;
mod differing;
mod founding;
mod interleavings;
mod keeping;
mod leading;
mod level;
mod members;
mod nodes;
mod refusing;
mod restored;
mod slow_disks;
mod telling;
mod waiting;
