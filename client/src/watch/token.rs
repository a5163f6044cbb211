//! Watch tokens.
//!
//! Every HTTP event carries a token, which a reconnecting client sends back in a header. Tokens of tables with many
//! partitions are therefore packed: a partition takes about two bytes, or none if it has the same offset as the
//! previous one.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use stela_types::code::{Code, Refusal};
use stela_types::schema::limits;
use stela_types::varint;

/// Tokens of new tables are packed above this number of partitions. Earlier versions know only the long form.
const PACK_THRESHOLD: usize = 64;
/// All tokens are packed above this number of partitions, because the long form would not fit in a header.
const FORCED_PACK_THRESHOLD: usize = 500;
/// The character that starts the packed part of a token.
const PACKED_MARKER: char = '~';

/// A position in the sequence of rows written to a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Position {
    /// All requests up to this offset have been returned completely.
    pub(crate) offset: u64,
    /// The number of rows of the next request that have been returned.
    pub(crate) rows: u64,
    pub(crate) uncleans: u64,
}

/// Records which rows a watch has returned. It can be stored as a string and parsed again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchToken {
    pub(crate) tid: u32,
    pub(crate) positions: BTreeMap<u32, Position>,
    /// Whether the token uses the packed form if it has many positions.
    pub(crate) packed: bool,
}

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.positions.len() > if self.packed { PACK_THRESHOLD } else { FORCED_PACK_THRESHOLD } {
            return write!(
                f,
                "{}{PACKED_MARKER}{}",
                self.tid,
                BASE64_URL_SAFE_NO_PAD.encode(self.pack())
            );
        }
        write!(f, "{}", self.tid)?;
        for (pid, Position { offset, rows, uncleans }) in &self.positions {
            write!(f, "_{pid}.{offset}.{rows}.{uncleans}")?;
        }
        Ok(())
    }
}

impl FromStr for WatchToken {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let parse = || {
            if let Some((tid, packed)) = text.split_once(PACKED_MARKER) {
                let packed = BASE64_URL_SAFE_NO_PAD.decode(packed).ok()?;
                let positions = unpack(&packed)?;
                return Some(Self { tid: tid.parse().ok()?, positions, packed: true });
            }
            let (tid, rest) = text.split_once('_')?;
            let position = |part: &str| {
                let mut numbers = part.split('.').map(|n| n.parse::<u64>().ok());
                let mut next = || numbers.next().flatten();
                let pid = u32::try_from(next()?).ok()?;
                let position = Position { offset: next()?, rows: next()?, uncleans: next()? };
                numbers.next().is_none().then_some((pid, position))
            };
            let positions = rest.split('_').map(position).collect::<Option<_>>()?;
            Some(Self { tid: tid.parse().ok()?, positions, packed: false })
        };
        // Released applications match on this message.
        parse().ok_or_else(|| {
            Refusal::new(Code::InvalidParameter, format!("'{text}' is no token of a watch"))
        })
    }
}

impl WatchToken {
    /// Encodes the positions as varints. Each partition starts with the zigzag-encoded difference from the previous
    /// offset, which is small because partitions get similar numbers of requests. The lowest bit flags three more
    /// values that are usually 0: the gap in partition ids, `rows` and `uncleans`. A run of partitions for which all of
    /// this is 0 is written as 0 followed by the run's length.
    fn pack(&self) -> Vec<u8> {
        let (mut packed, mut next, mut last, mut same) = (Vec::new(), 0, 0, 0);
        for (pid, Position { offset, rows, uncleans }) in &self.positions {
            let more = *rows != 0 || *uncleans != 0 || *pid != next;
            let change = offset.wrapping_sub(last).cast_signed();
            // Zigzag encoding keeps small differences of either sign small.
            let change = (i128::from(change) << 1) ^ (i128::from(change) >> 127);
            let first = change.cast_unsigned() << 1 | u128::from(more);
            if first == 0 {
                same += 1;
            } else {
                write_run(&mut packed, std::mem::take(&mut same));
                varint::write::<u128>(&mut packed, first);
            }
            if more {
                varint::write::<u128>(&mut packed, (pid - next).into());
                varint::write::<u128>(&mut packed, (*rows).into());
                varint::write::<u128>(&mut packed, (*uncleans).into());
            }
            (next, last) = (pid + 1, *offset);
        }
        write_run(&mut packed, same);
        packed
    }
}

fn write_run(to: &mut Vec<u8>, partitions: u128) {
    if partitions > 0 {
        to.push(0);
        varint::write::<u128>(to, partitions);
    }
}

fn unpack(mut packed: &[u8]) -> Option<BTreeMap<u32, Position>> {
    let (mut positions, mut next, mut last) = (BTreeMap::new(), 0u32, 0u64);
    while !packed.is_empty() {
        let first = varint::read::<u128>(&mut packed)?;
        let change = first >> 1;
        let change = (change >> 1).cast_signed() ^ -(change & 1).cast_signed();
        let offset = last.wrapping_add(i64::try_from(change).ok()?.cast_unsigned());
        let (mut pid, mut position) = (next, Position { offset, ..Position::default() });
        if first & 1 == 1 {
            let mut number = || u64::try_from(varint::read::<u128>(&mut packed)?).ok();
            pid = next.checked_add(u32::try_from(number()?).ok()?)?;
            (position.rows, position.uncleans) = (number()?, number()?);
        }
        let count =
            if first == 0 { u32::try_from(varint::read::<u128>(&mut packed)?).ok()? } else { 1 };
        if count as usize > limits::PARTITIONS as usize - positions.len() {
            return None;
        }
        (next, last) = (pid.checked_add(count)?, offset);
        positions.extend((pid..next).map(|pid| (pid, position)));
    }
    Some(positions)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tokens_of_many_partitions_are_short() {
        let position = |pid: u32| {
            (pid, Position { offset: 100_000 + u64::from(pid * 37 % 900), ..Position::default() })
        };
        let token = |count, packed| {
            let positions = (0..count).map(position).collect();
            WatchToken { tid: 7, positions, packed }
        };
        assert_eq!(token(1, true).to_string(), "7_0.100000.0.0");
        assert!(token(300, false).to_string().starts_with("7_0.100000.0.0_1."));
        assert!(token(2000, false).to_string().len() < 6000);
        for (count, limit) in [(300, 1000), (2000, 6000)] {
            let text = token(count, true).to_string();
            assert!(text.len() < limit, "{count}: {}", text.len());
            assert_eq!(text.parse::<WatchToken>().unwrap(), token(count, true));
        }
        for invalid in ["7~", "~AA", "7~!", "7~gA", "7~AQ", "7~AA", "7~AP___38"] {
            assert!(invalid == "7~" || invalid.parse::<WatchToken>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn partitions_with_equal_offsets_are_run_length_encoded() {
        let position =
            |pid| (pid, Position { offset: 1 + u64::from(pid % 20 == 7), ..Position::default() });
        let token =
            WatchToken { tid: 7, positions: (0..2000).map(position).collect(), packed: true };
        let text = token.to_string();
        assert!(text.len() < 600, "{}", text.len());
        assert_eq!(text.parse::<WatchToken>().unwrap(), token);
    }

    proptest! {
        #[test]
        fn every_token_round_trips(
            places in prop_oneof![
                prop::collection::btree_map(any::<u32>(), any::<(u64, u8, u8)>(), 1..200),
                prop::collection::btree_map(0..220u32, (0..2u64, 0..1u8, 0..1u8), 1..200),
            ]
        ) {
            let position = |(pid, (offset, rows, uncleans)): (u32, (u64, u8, u8))| {
                (pid.min(u32::MAX - 1), Position { offset, rows: rows.into(), uncleans: uncleans.into() })
            };
            let positions = places.into_iter().map(position).collect::<BTreeMap<_, _>>();
            let packed = positions.len() > PACK_THRESHOLD;
            let token = WatchToken { tid: 1, positions, packed };
            prop_assert_eq!(token.to_string().parse::<WatchToken>().unwrap(), token);
        }
    }
}
