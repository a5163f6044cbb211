//! Reads directories of OpenMLDB's tablets.

#![allow(clippy::unwrap_used)] // helpers of tests

mod copies;
mod damage;
mod deletes;
mod expected;
mod history;
mod samples;
mod survey;
mod written;
