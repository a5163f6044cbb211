//! Tells the doctor how to reach this nameserver's cluster, and how much time its size warrants.

use std::time::Duration;

use stela_client::Options;
use stela_doctor::diagnosis::Examination;

use crate::group::Group;

/// The timeout of each request in a small, local cluster. A frozen server delays a diagnosis by this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of partitions that add 1 ms to [`Examination::size_allowance`].
const PARTITIONS_PER_ALLOWANCE_MS: usize = 20;
/// The time that each tablet adds to [`Examination::size_allowance`].
const TABLET_ALLOWANCE_MS: usize = 10;

/// Describes the examination of this nameserver's cluster.
pub(super) fn describe(group: &Group) -> Examination {
    let config = group.config();
    let mut members: Vec<String> =
        group.members().into_iter().map(|(_, endpoint)| endpoint).collect();
    if members.is_empty() {
        members.extend(config.list());
    }

    let allowance_ms = group.store().read(|state| {
        state.partitions.len() / PARTITIONS_PER_ALLOWANCE_MS
            + state.tablets.len() * TABLET_ALLOWANCE_MS
    });
    let size_allowance = Duration::from_millis(allowance_ms as u64);
    let options = Options {
        cluster: Some(config.cluster.clone()),
        timeout: group.channels().scale_timeout(REQUEST_TIMEOUT) + size_allowance,
        ..Options::new(members)
    };
    let waiting = group.waiting().borrow().clone();
    Examination { options, waiting, size_allowance }
}
