//! Carries out the splits of partitions, by the rules that [`stela_shard::split`] implements.
//!
//! 1. [`preparation`] does the slow work while the parent still serves (S2).
//! 2. The nameserver's decision raises the table's count, and assigns the child. [`counts`] records when the tablet
//!    knows all of it.
//! 3. The task in [`progress`] writes the child's [`seed`] (S5), and lets the parent append and apply its split entry
//!    (S4, S6).
//!
//! If an unclean election makes a parent repeat its split, [`salvage`] first saves the rows that no local child takes.

mod counts;
mod preparation;
mod progress;
mod salvage;
mod seed;

pub(crate) use self::counts::{keep_partition_count, on_update_complete};
pub(crate) use self::preparation::{order_preparation, run_preparations};
pub(crate) use self::progress::run;
