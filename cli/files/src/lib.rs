//! `stela import` and `stela export`: load tables from CSV, JSON and Parquet files, and write them to CSV and Parquet
//! files.

pub mod export;
pub mod import;
pub mod rate_quota;
