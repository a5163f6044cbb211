//! Fault injection inside a server: clock skew, disk failures and power loss.
//!
//! The servers of a drill run this binary, which contains fault injection that the production binary lacks. The drill
//! passes the path of a control file in the server's environment, and the server polls that file for the faults to
//! inject.
//!
//! [`plan`] defines the faults, [`server`] applies them in the server, [`disk`] is the faulty disk, [`points`] kills a
//! process at a failpoint, and [`undo`] reverts unsynced changes to simulate power loss.

mod disk;
mod plan;
pub mod points;
mod server;
mod undo;

pub use plan::{Clock, Disk, FaultRequest, Faults, request_faults, undo_dir};
pub use server::{ENVIRONMENT, start_injection};
pub use undo::{Cut, has_undo_log, power_cut};
