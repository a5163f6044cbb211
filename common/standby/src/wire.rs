//! Converts histories and format levels to and from messages, which are untrusted input.

use std::num::NonZeroU64;

use stela_proto::standby as pb;
use stela_types::ids::{Epoch, Offset};
use stela_types::level::Level;
use stela_types::wire::Malformed;

use crate::history::{History, Marker};

pub use stela_types::standby::wire::generation;

/// Decodes the format level that another cluster reports. Version 0.4 reports none, and replicates only at level 4.
#[must_use]
pub fn level(reported: u32) -> Level {
    Level(reported.max(4))
}

impl From<&History> for pb::History {
    fn from(history: &History) -> Self {
        let marker = |(offset, marker): &(Offset, Marker)| pb::Marker {
            offset: offset.0,
            generation: Some(marker.generation.into()),
            epoch: marker.epoch.0,
            is_seal: marker.is_seal,
            nonce: marker.nonce.map_or(0, NonZeroU64::get),
        };
        Self { markers: history.markers().iter().map(marker).collect(), last: history.last().0 }
    }
}

/// Decodes the history field of a message.
///
/// # Errors
/// Fails if the field is absent, or if its markers are out of order or outside the log.
pub fn history(field: Option<&pb::History>) -> Result<History, Malformed> {
    let message = field.filter(|history| history.last < u64::MAX).ok_or(Malformed("history"))?;

    let mut previous_offset = 0;
    let mut markers = Vec::new();
    for marker in &message.markers {
        if marker.offset <= previous_offset || marker.offset > message.last {
            return Err(Malformed("history.markers"));
        }
        previous_offset = marker.offset;

        let generation = generation(marker.generation)?;
        let epoch = Epoch(marker.epoch);
        let nonce = NonZeroU64::new(marker.nonce);
        let decoded = Marker { generation, epoch, is_seal: marker.is_seal, nonce };
        markers.push((Offset(marker.offset), decoded));
    }
    Ok(History::new(markers, Offset(message.last)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::generation::{ClusterId, Generation};
    use crate::history::tests::history as build;

    proptest! {
        #[test]
        fn histories_survive_a_round_trip(entries in "[.srf0-2]{0,12}") {
            let log = build(&entries);
            prop_assert_eq!(history(Some(&(&log).into())), Ok(log));
        }

        #[test]
        fn accepted_histories_can_be_compared(offsets in prop::collection::vec(0..6_u64, 0..4), last in 0..6_u64) {
            let generation = Some(Generation::first(ClusterId(1)).into());
            let marker = |offset: &u64| pb::Marker { offset: *offset, generation, ..Default::default() };
            let is_valid = [0].iter().chain(&offsets).is_sorted_by(|a, b| a < b) && offsets.iter().all(|at| *at <= last);
            let decoded = history(Some(&pb::History { markers: offsets.iter().map(marker).collect(), last }));
            prop_assert_eq!(decoded.is_ok(), is_valid);
            if let Ok(log) = decoded {
                prop_assert!(log.common_offset(&build("0.0")) <= Offset(last));
            }
        }
    }
}
