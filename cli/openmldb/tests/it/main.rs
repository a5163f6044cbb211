//! Tests of reading the data directories of OpenMLDB tablets.

#![allow(clippy::unwrap_used)] // test helpers may panic

mod copies;
mod damage;
mod deletes;
mod expected;
mod history;
mod samples;
mod survey;
mod written;
