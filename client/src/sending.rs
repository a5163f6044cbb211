//! The future type of requests.

use std::pin::Pin;

/// A request in progress. It is boxed, so that its code is compiled once rather than in every crate that awaits it.
pub(super) type Sending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
