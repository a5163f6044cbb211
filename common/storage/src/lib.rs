//! Durable storage for nameservers and tablets: the segment [`log`], and the file layer [`fs`] through which all disk
//! I/O passes. This crate knows nothing of networks, roles or tables.

pub mod fs;
pub mod log;
