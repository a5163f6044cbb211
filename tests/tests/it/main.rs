//! Tests of the whole: on clusters of real processes, and of what the documents name.

mod compatibility;
mod docs;
mod drills;
mod interleavings;
mod places;
mod scripts;
mod time_limit;
