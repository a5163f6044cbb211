//! `stela import` and `stela export`: tables from and to CSV, JSON and Parquet files.

pub mod export;
pub mod import;
