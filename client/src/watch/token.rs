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
/// The character between the table ID and the time.
const TIME_MARKER: char = '-';

/// A position in the sequence of rows written to a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Position {
    /// All requests up to this offset have been returned completely.
    pub(crate) offset: u64,
    /// The number of rows of the next request that have been returned.
    pub(crate) rows: u64,
    /// The number of unclean elections in the partition. After another one, an offset may name a different request.
    pub(crate) uncleans: u64,
}

/// Records which rows a watch has returned. It can be stored as a string and parsed again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchToken {
    pub(crate) tid: u32,
    /// No entry up to the positions is newer than this cluster time, unless a rollback has replaced it. It is 0 if it is
    /// unknown, as below format level 6.
    pub(crate) time: u64,
    pub(crate) positions: BTreeMap<u32, Position>,
    /// Whether the token uses the packed form if it has many positions.
    pub(crate) packed: bool,
}

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.tid)?;
        if self.time > 0 {
            write!(f, "{TIME_MARKER}{}", self.time)?;
        }

        let threshold = if self.packed { PACK_THRESHOLD } else { FORCED_PACK_THRESHOLD };
        if self.positions.len() > threshold {
            let packed = BASE64_URL_SAFE_NO_PAD.encode(self.pack());
            return write!(f, "{PACKED_MARKER}{packed}");
        }

        for (pid, Position { offset, rows, uncleans }) in &self.positions {
            write!(f, "_{pid}.{offset}.{rows}.{uncleans}")?;
        }
        Ok(())
    }
}

impl FromStr for WatchToken {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let token = match text.split_once(PACKED_MARKER) {
            Some((head, encoded)) => parse_packed_form(head, encoded),
            None => parse_long_form(text),
        };

        // Released applications match on this message.
        token.ok_or_else(|| {
            Refusal::new(Code::InvalidParameter, format!("'{text}' is no token of a watch"))
        })
    }
}

/// Parses the table ID and the time with which a token starts.
fn parse_head(head: &str) -> Option<(u32, u64)> {
    let (tid, time) = head.split_once(TIME_MARKER).unwrap_or((head, "0"));
    tid.parse().ok().zip(time.parse().ok())
}

/// Parses the parts before and after the marker of a packed token.
fn parse_packed_form(head: &str, encoded: &str) -> Option<WatchToken> {
    let (tid, time) = parse_head(head)?;
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let positions = unpack(&bytes)?;
    Some(WatchToken { tid, time, positions, packed: true })
}

/// Parses a head that is followed by `_` and a position for each partition.
fn parse_long_form(text: &str) -> Option<WatchToken> {
    let (head, rest) = text.split_once('_')?;
    let (tid, time) = parse_head(head)?;
    let positions = rest.split('_').map(parse_position).collect::<Option<_>>()?;
    Some(WatchToken { tid, time, positions, packed: false })
}

/// Parses `pid.offset.rows.uncleans`.
fn parse_position(text: &str) -> Option<(u32, Position)> {
    let (pid, rest) = text.split_once('.')?;
    let (offset, rest) = rest.split_once('.')?;
    let (rows, uncleans) = rest.split_once('.')?;

    let pid = pid.parse().ok()?;
    let offset = offset.parse().ok()?;
    let rows = rows.parse().ok()?;
    let uncleans = uncleans.parse().ok()?;
    Some((pid, Position { offset, rows, uncleans }))
}

impl WatchToken {
    /// Encodes the positions as varints. Each partition starts with the zigzag-encoded difference from the previous
    /// offset, which is small because partitions get similar numbers of requests. The lowest bit flags three more
    /// values that are usually 0: the gap in partition ids, `rows` and `uncleans`. Consecutive partitions for which all
    /// of this is 0 are written as 0 followed by their number.
    fn pack(&self) -> Vec<u8> {
        let mut packed = Vec::new();
        let mut next_pid = 0;
        let mut last_offset = 0;
        let mut repeats = 0;

        for (pid, Position { offset, rows, uncleans }) in &self.positions {
            let has_details = *rows != 0 || *uncleans != 0 || *pid != next_pid;
            let change = offset.wrapping_sub(last_offset).cast_signed();
            // Zigzag encoding keeps small differences of either sign small.
            let zigzag = (i128::from(change) << 1) ^ (i128::from(change) >> 127);
            let header = zigzag.cast_unsigned() << 1 | u128::from(has_details);

            if header == 0 {
                repeats += 1;
            } else {
                write_repeats(&mut packed, std::mem::take(&mut repeats));
                varint::write::<u128>(&mut packed, header);
            }
            if has_details {
                varint::write::<u128>(&mut packed, (pid - next_pid).into());
                varint::write::<u128>(&mut packed, (*rows).into());
                varint::write::<u128>(&mut packed, (*uncleans).into());
            }

            next_pid = pid + 1;
            last_offset = *offset;
        }
        write_repeats(&mut packed, repeats);
        packed
    }
}

fn write_repeats(packed: &mut Vec<u8>, partitions: u128) {
    if partitions > 0 {
        packed.push(0);
        varint::write::<u128>(packed, partitions);
    }
}

/// Reverses [`WatchToken::pack`]. Returns `None` if the bytes are invalid.
fn unpack(mut packed: &[u8]) -> Option<BTreeMap<u32, Position>> {
    let mut positions = BTreeMap::new();
    let mut next_pid = 0u32;
    let mut last_offset = 0u64;

    while !packed.is_empty() {
        let header = varint::read::<u128>(&mut packed)?;
        let has_details = header & 1 == 1;
        let zigzag = header >> 1;
        let change = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        let offset = last_offset.wrapping_add(i64::try_from(change).ok()?.cast_unsigned());

        let mut pid = next_pid;
        let mut position = Position { offset, ..Position::default() };
        if has_details {
            let gap: u32 = read_number(&mut packed)?;
            pid = next_pid.checked_add(gap)?;
            position.rows = read_number(&mut packed)?;
            position.uncleans = read_number(&mut packed)?;
        }

        // The limit keeps a short token from expanding into a huge map.
        let count: u32 = if header == 0 { read_number(&mut packed)? } else { 1 };
        if count as usize > limits::PARTITIONS as usize - positions.len() {
            return None;
        }
        next_pid = pid.checked_add(count)?;
        last_offset = offset;
        positions.extend((pid..next_pid).map(|pid| (pid, position)));
    }
    Some(positions)
}

/// Consumes a varint. Returns `None` if it is invalid or does not fit `T`.
fn read_number<T: TryFrom<u128>>(packed: &mut &[u8]) -> Option<T> {
    let number = varint::read::<u128>(packed)?;
    T::try_from(number).ok()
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
            WatchToken { tid: 7, time: 0, positions, packed }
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
        let token = WatchToken {
            tid: 7,
            time: 0,
            positions: (0..2000).map(position).collect(),
            packed: true,
        };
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
            ],
            time in prop_oneof![Just(0), any::<u64>()],
        ) {
            let position = |(pid, (offset, rows, uncleans)): (u32, (u64, u8, u8))| {
                (pid.min(u32::MAX - 1), Position { offset, rows: rows.into(), uncleans: uncleans.into() })
            };
            let positions = places.into_iter().map(position).collect::<BTreeMap<_, _>>();
            let packed = positions.len() > PACK_THRESHOLD;
            let token = WatchToken { tid: 1, time, positions, packed };
            prop_assert_eq!(token.to_string().parse::<WatchToken>().unwrap(), token);
        }
    }
}
