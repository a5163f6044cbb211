//! What is imported from the directories of OpenMLDB's tablets: definitions of tables, logs, compressed snapshots, entries
//! and rows.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stela_openmldb::fuzz(input));
