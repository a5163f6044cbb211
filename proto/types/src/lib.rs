//! Types shared by clients and servers: identifiers, tables and their options, the row encoding, key partitioning,
//! errors, and their protobuf conversions.

pub mod access;
pub mod backoff;
pub mod clock;
pub mod code;
mod date;
pub mod defaults;
pub mod drill;
pub mod eligibility;
pub mod endpoint;
pub mod float_sum;
pub mod histogram;
pub mod history;
pub mod idempotency;
pub mod ids;
pub mod key;
pub mod level;
pub mod locality;
pub mod options;
pub mod plural;
pub mod point;
pub mod position;
pub mod put_rows;
pub mod quota;
pub mod route;
pub mod row;
pub mod schema;
pub mod split;
pub mod standby;
pub mod summary;
pub mod survival;
pub mod table;
pub mod time_unit;
mod ttl;
pub mod units;
pub mod varint;
pub mod wire;
