//! Finds the tablets that are between the two jobs of a planned restart.

use std::collections::BTreeSet;

use stela_proto::nameserver::JobRow;

/// Returns the tablets whose last `pre-upgrade` has not been followed by a successful `post-upgrade`.
#[must_use]
pub fn unfinished_upgrades(jobs: &[JobRow]) -> BTreeSet<&str> {
    let mut oldest_first: Vec<&JobRow> = jobs.iter().collect();
    oldest_first.sort_by_key(|job| job.id);

    let mut tablets = BTreeSet::new();
    for job in oldest_first {
        match (job.kind.as_str(), &job.endpoints[..]) {
            ("pre-upgrade", [tablet]) => _ = tablets.insert(tablet.as_str()),
            ("post-upgrade", [tablet]) if job.status == "kDone" => {
                _ = tablets.remove(tablet.as_str())
            }
            _ => {}
        }
    }
    tablets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_successful_post_upgrade_finishes_an_upgrade() {
        let job = |id, kind: &str, tablet: &str, status: &str| JobRow {
            id,
            kind: kind.into(),
            endpoints: vec![tablet.into()],
            status: status.into(),
            ..JobRow::default()
        };
        let jobs = [
            job(2, "post-upgrade", "a:1", "kDone"),
            job(1, "pre-upgrade", "a:1", "kDone"),
            job(3, "pre-upgrade", "b:1", "kCanceled"),
            job(4, "post-upgrade", "b:1", "kFailed"),
        ];
        assert_eq!(unfinished_upgrades(&jobs), ["b:1"].into());
    }
}
