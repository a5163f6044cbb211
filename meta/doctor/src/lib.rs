//! The doctor, which diagnoses a cluster, and states each problem with its impact and the command that fixes it. It is
//! a client of the cluster. Both `stela doctor` and the nameservers run it.
//!
//! [`facts`] collects the state of all servers, including their [`metrics`]. [`health`] evaluates it without I/O, using
//! the checks in [`findings`], and [`survival`] adds its statements. [`report`] formats the result for a terminal, and
//! [`embedded`] turns it into the [`diagnosis`] that the console and the health metric show.
//!
//! The nameserver and the CLI share [`names`], [`quoting`], [`readiness`], [`round_trip`] and [`standbys`] with the
//! doctor, so that their messages agree.

pub mod diagnosis;
pub mod embedded;
pub mod facts;
pub mod findings;
pub mod health;
pub mod metrics;
pub mod names;
mod pauses;
pub mod quoting;
pub mod readiness;
pub mod report;
pub mod round_trip;
pub mod standbys;
pub mod survival;
pub mod upgrades;
