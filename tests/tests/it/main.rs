//! End-to-end tests on clusters of real processes, and checks of the references in the documentation.

mod compatibility;
mod docs;
mod drills;
mod interleavings;
mod scripts;
mod slots;
mod time_limit;
