//! Drill-specific pass criteria, which apply in addition to the checks at the end of every drill.

use std::fmt;
use std::time::Duration;

/// A pass criterion of a drill, together with the observed result.
#[derive(Clone, Debug)]
pub struct Promise {
    description: String,
    result: Observed,
}

#[derive(Clone, Copy, Debug)]
enum Observed {
    /// A condition that does not depend on the speed of the machine.
    Condition { held: bool },
    /// A duration and its limit. `is_strict` means that a stall of the machine does not extend the limit.
    Duration { took: Duration, limit: Duration, is_strict: bool },
}

impl Promise {
    /// Creates a criterion that does not depend on the speed of the machine.
    pub fn new(what: impl Into<String>, kept: bool) -> Self {
        Self { description: what.into(), result: Observed::Condition { held: kept } }
    }

    /// Creates a time limit for a duration that a single machine stall can prolong, such as the longest failover.
    pub fn within(what: &str, took: Duration, limit: Duration) -> Self {
        Self {
            description: what.into(),
            result: Observed::Duration { took, limit, is_strict: false },
        }
    }

    /// Creates a time limit that machine stalls do not extend, for a median or a percentile of many requests.
    pub fn strictly_within(what: &str, took: Duration, limit: Duration) -> Self {
        Self {
            description: what.into(),
            result: Observed::Duration { took, limit, is_strict: true },
        }
    }

    /// Returns a copy whose limit, unless it is strict, is extended by `stall`. This is the longest machine stall in
    /// the same run, for which the servers are not responsible.
    pub fn with_stall_allowance(&self, stall: Duration) -> Self {
        let mut promise = self.clone();
        if let Observed::Duration { limit, is_strict: false, .. } = &mut promise.result {
            *limit += stall;
        }
        promise
    }

    /// Returns whether this criterion fails the drill. Time limits count only if `enforce_time_limits` is set.
    pub fn is_violated(&self, enforce_time_limits: bool) -> bool {
        match self.result {
            Observed::Condition { held } => !held,
            Observed::Duration { took, limit, .. } => enforce_time_limits && took > limit,
        }
    }
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = &self.description;
        match self.result {
            Observed::Condition { held: true } => write!(f, "kept: {what}"),
            Observed::Condition { held: false } => write!(f, "BROKEN: {what}"),
            Observed::Duration { took, limit, .. } => {
                let verdict = if took <= limit { "kept" } else { "TOO SLOW" };
                write!(f, "{verdict}: {what}: at most {limit:.3?} ({took:.3?})")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_extends_only_limits_that_are_not_strict() {
        let ms = Duration::from_millis;
        let failover = Promise::within("failover", ms(600), ms(500));
        assert!(failover.is_violated(true) && !failover.is_violated(false));
        assert!(failover.with_stall_allowance(ms(99)).is_violated(true));
        assert!(!failover.with_stall_allowance(ms(100)).is_violated(true));
        let median = Promise::strictly_within("median", ms(600), ms(500));
        assert!(median.with_stall_allowance(ms(100)).is_violated(true));
        assert!(
            Promise::new("no row is lost", false).with_stall_allowance(ms(100)).is_violated(false)
        );
    }
}
