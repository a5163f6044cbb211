//! Fuzzes the parsers for the data directories of OpenMLDB tablets: table definitions, logs, compressed snapshots,
//! entries and rows.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stela_openmldb::fuzz(input));
