//! End-to-end tests on clusters of real processes, and checks of the layering and of the documentation's references.

mod changed;
mod compatibility;
mod docs;
mod drills;
mod features;
mod hooks;
mod interleavings;
mod layering;
mod scripts;
mod time_limit;
mod workspace;
