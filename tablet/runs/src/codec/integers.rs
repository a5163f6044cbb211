//! Integers, stored directly or as differences, whichever is shorter.
//!
//! ```text
//! direct:  0 | packed numbers
//! delta:   1 | packed first number of each segment | packed differences within the segments
//! ```
//!
//! A segment is the rows of one key, so the newest row of a key is decoded without the others.

use std::cell::Cell;
use std::ops::Range;

use super::input::Input;
use super::packed::{Frame, Packed};

const DIRECT: u8 = 0;
const DELTA: u8 = 1;
/// The approximate cost of the second frame of the delta encoding.
const FRAME_BITS: usize = 24;

/// Encodes integers. It keeps its buffers between calls.
#[derive(Default)]
pub(crate) struct IntegerEncoder {
    firsts: Vec<u64>,
    deltas: Vec<u64>,
}

impl IntegerEncoder {
    /// Appends numbers that consist of non-empty segments with these ends.
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, numbers: &[u64], segment_ends: &[usize]) {
        let Self { firsts, deltas } = self;
        firsts.clear();
        deltas.clear();

        let mut start = 0;
        for &end in segment_ends {
            firsts.push(numbers[start]);
            deltas.extend(numbers[start..end].windows(2).map(|pair| pair[1].wrapping_sub(pair[0])));
            start = end;
        }

        // The frames give the size of both encodings without writing either.
        let direct = Frame::of(numbers);
        let firsts_frame = Frame::of(firsts);
        let deltas_frame = Frame::of(deltas);
        let delta_bits = firsts_frame.width * firsts.len() + deltas_frame.width * deltas.len();
        if delta_bits + FRAME_BITS < direct.width * numbers.len() {
            out.push(DELTA);
            firsts_frame.put(out, firsts);
            deltas_frame.put(out, deltas);
        } else {
            out.push(DIRECT);
            direct.put(out, numbers);
        }
    }
}

/// Decodes at least the numbers in `range` into the same positions of `out`. The segments must be non-empty and end at
/// the end of `out`.
pub(crate) fn read_integers(
    input: &mut Input<'_>,
    segment_ends: &[usize],
    range: Range<usize>,
    out: &mut [u64],
) -> Option<()> {
    match input.byte()? {
        DIRECT => Packed::read(input, out.len())?.unpack(range.start, &mut out[range]),
        DELTA => {
            let firsts = Packed::read(input, segment_ends.len())?;
            let deltas = Packed::read(input, out.len() - segment_ends.len())?;
            if range.len() == out.len() {
                sum_all_deltas(&firsts, &deltas, segment_ends, out);
            } else {
                sum_deltas_in_range(&firsts, &deltas, segment_ends, range, out);
            }
        }
        _ => return None,
    }
    Some(())
}

/// Decodes the segments that overlap `range`, each from its start and no further than the end of the range.
#[inline]
fn sum_deltas_in_range(
    firsts: &Packed<'_>,
    deltas: &Packed<'_>,
    segment_ends: &[usize],
    range: Range<usize>,
    out: &mut [u64],
) {
    let first_segment = segment_ends.partition_point(|end| *end <= range.start);
    let mut start = first_segment.checked_sub(1).map_or(0, |before| segment_ends[before]);

    for (segment, &end) in segment_ends.iter().enumerate().skip(first_segment) {
        if start >= range.end {
            break;
        }

        // Each earlier segment has one difference fewer than it has numbers.
        let mut number = firsts.get(segment);
        out[start] = number;
        let later = &mut out[start + 1..end.min(range.end)];
        for (out, index) in later.iter_mut().zip(start - segment..) {
            number = number.wrapping_add(deltas.get(index));
            *out = number;
        }
        start = end;
    }
}

/// Decodes every segment. The differences are unpacked together into the end of `out`, where each is read before a
/// number overwrites it.
fn sum_all_deltas(
    firsts: &Packed<'_>,
    deltas: &Packed<'_>,
    segment_ends: &[usize],
    out: &mut [u64],
) {
    // The times of a regular series advance in equal steps, which need no unpacking.
    if let ([_], Some(step)) = (segment_ends, deltas.constant()) {
        let mut next = firsts.get(0);
        for number in out {
            *number = next;
            next = next.wrapping_add(step);
        }
        return;
    }

    deltas.unpack(0, &mut out[segment_ends.len()..]);
    let cells = Cell::from_mut(out).as_slice_of_cells();
    let mut start = 0;

    for (segment, &end) in segment_ends.iter().enumerate() {
        let mut number = firsts.get(segment);
        cells[start].set(number);
        let own_deltas = &cells[start + segment_ends.len() - segment..];
        for (out, delta) in cells[start + 1..end].iter().zip(own_deltas) {
            number = number.wrapping_add(delta.get());
            out.set(number);
        }
        start = end;
    }
}
