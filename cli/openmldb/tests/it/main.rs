//! Reads directories of OpenMLDB's tablets.

#![allow(clippy::unwrap_used)] // helpers of tests

#[cfg(feature = "stand-in")]
mod copies;
mod damage;
mod expected;
#[cfg(feature = "stand-in")]
mod history;
mod samples;
mod survey;
#[cfg(feature = "stand-in")]
mod written;
