//! The encodings of a block's columns. Decoders return `None` for malformed input.
//!
//! All numbers are handled as 64 bits: integers are sign-extended, and floating-point numbers are their bit patterns.

pub(crate) mod decimals;
pub(crate) mod input;
pub(crate) mod integers;
pub(crate) mod packed;
pub(crate) mod strings;
