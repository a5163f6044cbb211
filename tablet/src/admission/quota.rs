//! Enforces the quotas of databases, as far as the nameserver has granted them to this tablet.
//!
//! A put is first [checked](Quotas::check), and [charged](Quotas::charge) only once its replica has accepted it. A put
//! that fails for another reason therefore costs nothing.
//!
//! A *grant* states whether a database is full, and this tablet's *share* of its write rate. Bytes that are written
//! beyond the share are a *debt*, which is repaid over time. A *continuation* completes a put that other partitions
//! have already stored. It may exceed a quota briefly, because rejecting it would leave the put incomplete.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stela_proto::heartbeat::{QuotaGrant, WriteDemand};
use stela_types::code::Refusal;
use stela_types::quota::Quota;

use super::demand::DemandMeter;
use super::token_bucket::TokenBucket;

/// The nameserver adapts the shares to the demand within about this many seconds.
const REDISTRIBUTION_SECONDS: f64 = 1.0;

/// A continuation is admitted if the debt can be repaid within this time. Other puts wait until the entire debt is
/// repaid, so the average rate is unchanged.
const CONTINUATION_DEBT_DURATION: Duration = Duration::from_secs(2);
/// After a database has become full, continuations are admitted for this long, and up to this many bytes.
const STORAGE_GRACE_PERIOD: Duration = Duration::from_secs(5);
const STORAGE_GRACE_BYTES: usize = 16 << 20;

/// The number of puts that quotas have rejected since the tablet started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct QuotaRejections {
    pub(crate) storage: u64,
    pub(crate) rate: u64,
}

/// The grants of all databases that have a quota.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    databases: BTreeMap<String, Grant>,
    pub(crate) rejections: QuotaRejections,
}

#[derive(Debug)]
struct Grant {
    quota: Quota,
    full: Option<Full>,
    rate: Option<RateShare>,
}

/// The state of a database that has reached its storage quota.
#[derive(Clone, Copy, Debug)]
struct Full {
    since: Instant,
    /// The bytes of the continuations that have been admitted since then.
    admitted_bytes: usize,
}

impl Full {
    fn admits_continuation(self, now: Instant) -> bool {
        now.duration_since(self.since) < STORAGE_GRACE_PERIOD
            && self.admitted_bytes < STORAGE_GRACE_BYTES
    }
}

/// This tablet's share of a write rate.
#[derive(Debug)]
struct RateShare {
    bytes_per_second: u64,
    bucket: TokenBucket,
    demand: DemandMeter,
}

impl RateShare {
    /// Returns a share of the given rate that continues `previous`, or `None` if the rate is unlimited.
    fn renew(previous: Option<Self>, bytes_per_second: u64, now: Instant) -> Option<Self> {
        let (mut bucket, demand) = match previous {
            Some(previous) => (previous.bucket, previous.demand),
            None => (TokenBucket::new(bytes_per_second, now), DemandMeter::new(now)),
        };
        bucket.set_rate(bytes_per_second, now);
        (bytes_per_second != 0).then_some(Self { bytes_per_second, bucket, demand })
    }

    /// Estimates how long a debt takes to repay. A small share is about to grow, at most to the whole quota.
    fn repayment_time(&self, debt: f64, quota: Quota) -> Duration {
        let total_rate = quota.write_bytes_per_second.max(self.bytes_per_second);
        let after_growth = REDISTRIBUTION_SECONDS + debt / total_rate as f64;
        Duration::from_secs_f64(after_growth.min(debt / self.bytes_per_second as f64))
    }
}

impl Quotas {
    pub(crate) fn is_empty(&self) -> bool {
        self.databases.is_empty()
    }

    /// Replaces all grants.
    pub(crate) fn replace(&mut self, grants: &[QuotaGrant], now: Instant) {
        let mut old_grants = std::mem::take(&mut self.databases);
        for grant in grants {
            // A renewed grant keeps its grace period and its debt.
            let old_grant = old_grants.remove(&grant.db);
            let already_full = old_grant.as_ref().and_then(|old| old.full);
            let old_rate = old_grant.and_then(|old| old.rate);

            let newly_full = Full { since: now, admitted_bytes: 0 };
            let full = if grant.full { Some(already_full.unwrap_or(newly_full)) } else { None };
            let rate = RateShare::renew(old_rate, grant.share_bytes_per_second, now);
            let quota = grant.quota.unwrap_or_default().into();
            self.databases.insert(grant.db.clone(), Grant { quota, full, rate });
        }
    }

    /// Checks whether a new put may be admitted. A continuation completes a put that other partitions have stored.
    ///
    /// # Errors
    /// Fails if the database is full or exceeds this tablet's share of its write rate.
    pub(crate) fn check(
        &mut self,
        db: &str,
        bytes: usize,
        is_continuation: bool,
        now: Instant,
    ) -> Result<(), Refusal> {
        let Some(Grant { quota, full, rate }) = self.databases.get_mut(db) else {
            return Ok(());
        };

        if full.is_some_and(|full| !(is_continuation && full.admits_continuation(now))) {
            self.rejections.storage += 1;
            return Err(quota.storage_error(db));
        }

        let Some(rate) = rate else { return Ok(()) };
        let Some(debt) = rate.bucket.debt(now) else { return Ok(()) };
        let tolerated = if is_continuation { CONTINUATION_DEBT_DURATION } else { Duration::ZERO };
        let Some(delay) = rate.repayment_time(debt, *quota).checked_sub(tolerated) else {
            return Ok(());
        };

        // A rejected put counts as demand, so that this tablet's share can grow.
        rate.demand.add(bytes, now);
        self.rejections.rate += 1;
        Err(quota.rate_error(db, delay))
    }

    /// Accounts for an admitted put.
    pub(crate) fn charge(&mut self, db: &str, bytes: usize, now: Instant) {
        let Some(grant) = self.databases.get_mut(db) else { return };
        if let Some(full) = &mut grant.full {
            full.admitted_bytes += bytes;
        }
        if let Some(rate) = &mut grant.rate {
            rate.bucket.spend(bytes);
            rate.demand.add(bytes, now);
        }
    }

    /// Returns the demand of the databases that have a limited rate and receive writes. A debt counts as demand, so
    /// that the share does not shrink while clients wait for it to be repaid.
    pub(crate) fn demands(&mut self, now: Instant) -> Vec<WriteDemand> {
        let demands = self.databases.iter_mut().filter_map(|(db, grant)| {
            let rate = grant.rate.as_mut()?;
            let debt = rate.bucket.debt(now).unwrap_or_default() / REDISTRIBUTION_SECONDS;
            let bytes_per_second = rate.demand.bytes_per_second(now).max(debt as u64);
            (bytes_per_second > 0).then(|| WriteDemand { db: db.clone(), bytes_per_second })
        });
        demands.collect()
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;
    use stela_types::code::Code;
    use stela_types::quota::retry_after;

    use super::*;

    fn grant(full: bool, share_bytes_per_second: u64) -> [QuotaGrant; 1] {
        let quota = Some(Quota { max_bytes: 1, write_bytes_per_second: 1000 }.into());
        [QuotaGrant { db: "db".into(), quota, full, share_bytes_per_second }]
    }

    #[test]
    fn a_full_database_rejects_puts_until_its_grant_is_removed() {
        let mut quotas = Quotas::default();
        let now = Instant::now();
        quotas.replace(&grant(true, 0), now);
        assert_eq!(quotas.check("db", 1, false, now).unwrap_err().code, Code::QuotaExceeded);
        assert_eq!(quotas.check("other", 1, false, now), Ok(()));
        quotas.replace(&[], now);
        assert_eq!(quotas.check("db", 1, false, now), Ok(()));
        assert_eq!(quotas.rejections, QuotaRejections { storage: 1, rate: 0 });
    }

    #[test]
    fn a_new_grant_keeps_the_debt_and_rejected_puts_count_as_demand() {
        let mut quotas = Quotas::default();
        let now = Instant::now();
        quotas.replace(&grant(false, 1000), now);
        assert_eq!(quotas.demands(now), []);
        assert_eq!(quotas.check("db", 1500, false, now), Ok(()));
        quotas.charge("db", 1500, now);
        quotas.replace(&grant(false, 1000), now);
        assert_eq!(retry_after(&quotas.check("db", 200, false, now).unwrap_err()), Some(ms(500)));
        assert_eq!(quotas.demands(now), [WriteDemand { db: "db".into(), bytes_per_second: 1700 }]);
        assert_eq!(quotas.check("db", 200, false, now + ms(501)), Ok(()));
    }

    #[test]
    fn continuations_may_add_a_bounded_debt_that_new_puts_repay() {
        let mut quotas = Quotas::default();
        let now = Instant::now();
        quotas.replace(&grant(false, 1000), now);
        quotas.charge("db", 2000, now);
        assert_eq!(quotas.check("db", 2000, true, now), Ok(()));
        quotas.charge("db", 2000, now);
        assert_eq!(retry_after(&quotas.check("db", 1, true, now).unwrap_err()), Some(ms(1000)));
        assert_eq!(retry_after(&quotas.check("db", 1, false, now).unwrap_err()), Some(ms(3000)));
    }

    #[test]
    fn a_full_database_admits_continuations_for_a_limited_time_and_size() {
        let mut quotas = Quotas::default();
        let now = Instant::now();
        quotas.replace(&grant(true, 0), now);
        assert_eq!(quotas.check("db", 1, true, now), Ok(()));
        assert!(quotas.check("db", 1, true, now + STORAGE_GRACE_PERIOD).is_err());
        quotas.charge("db", STORAGE_GRACE_BYTES, now);
        quotas.replace(&grant(true, 0), now);
        assert!(quotas.check("db", 1, true, now).is_err());
    }

    #[test]
    fn a_small_share_does_not_make_clients_wait_for_long() {
        let mut quotas = Quotas::default();
        let now = Instant::now();
        quotas.replace(&grant(false, 1), now);
        quotas.charge("db", 2001, now);
        assert_eq!(retry_after(&quotas.check("db", 1, false, now).unwrap_err()), Some(ms(3000)));
        assert_eq!(quotas.demands(now + ms(10_000))[0].bytes_per_second, 1990);
    }
}
