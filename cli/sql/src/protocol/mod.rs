//! The messages of the PostgreSQL protocol: those of the client, or [`frontend`], and those of the [`backend`].

pub mod backend;
pub mod frontend;
