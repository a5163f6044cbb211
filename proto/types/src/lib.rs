//! What clients and servers share: identifiers, tables and their options, the bytes of rows, the partition of a key,
//! refusals, and how all of them are sent.

pub mod access;
pub mod clock;
pub mod code;
pub mod endpoint;
pub mod histogram;
pub mod history;
pub mod ids;
pub mod key;
pub mod level;
pub mod options;
pub mod position;
pub mod route;
pub mod row;
pub mod schema;
pub mod table;
pub mod time_unit;
mod ttl;
pub mod wire;
