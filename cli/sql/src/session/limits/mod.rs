//! The limits that keep one statement from exhausting the server.
//!
//! DataFusion charges sorts, joins and groups to a memory pool, and stops when its stream is dropped. These modules
//! cover what it leaves open, in the order in which a statement passes them:
//!
//! * [`parser`] bounds the text and the work of parsing it.
//! * [`complexity`] bounds the syntax tree and the plan, because planning cannot be interrupted.
//! * [`functions`] charges functions whose result can be much larger than their arguments.
//! * [`checkpoint`] interrupts operators, and charges window buffers and copies of large values.
//!
//! All of them draw on the session's [`budget`] and its memory [`pool`], and fail only the statement. They rely on
//! estimates, so the guarantee comes from the [`watchdog`], which measures the [`host`] process and can terminate it.

pub mod budget;
pub mod checkpoint;
pub mod complexity;
pub mod functions;
pub mod host;
pub mod parser;
mod pool;
pub mod watchdog;
