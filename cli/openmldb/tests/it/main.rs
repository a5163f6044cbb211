//! Tests of reading the data directories of OpenMLDB tablets.

#![allow(clippy::unwrap_used)] // test helpers may panic

mod corruption;
mod deletes;
mod expected;
mod history;
mod replicas;
mod round_trip;
mod samples;
mod survey;
