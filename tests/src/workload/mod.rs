//! Writers and readers, and the answers that they got.
//!
//! Every row is written once and never again: its key and time name it. All requests and answers go into a
//! [`History`](crate::history::History), from which the checkers judge.
//!
//! `load`: the writers and readers. `tally`: what a drill looks at while they work. `back`: reading everything back.
//! `whole`: waiting until every partition has its leader and all its replicas. `tables`: the tables that they use.
//! `bulk`: filling other tables.

mod back;
mod bulk;
mod level;
mod load;
mod tables;
mod tally;
mod whole;

pub use back::read_back;
pub use bulk::fill;
pub use level::{await_level, await_supported_level};
pub use load::{Load, Parties};
pub use tables::{DB, busiest_leader, create, create_table, leaders, plain};
pub use tally::Place;
pub use whole::await_whole;
