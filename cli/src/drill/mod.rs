//! Restart drills.

pub(crate) mod load;
