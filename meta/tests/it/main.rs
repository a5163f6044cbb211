//! Nameservers in one process, each with a runtime, a directory and a port of its own: first starts, proposals from any
//! of them, kills, restarts, wiped, moved and restored directories, changes of the members, and starts that must fail.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // helpers of tests; files are spoiled on purpose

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
