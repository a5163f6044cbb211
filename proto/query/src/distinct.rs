//! Distinct counts, which are exact for few values and estimated with HyperLogLog for many.

use std::collections::BTreeSet;

use datasketches::hll::{HllSketch, HllType, HllUnion};
use stela_proto::tablet as pb;
use stela_types::route::murmur64;
use stela_types::row::Field;
use stela_types::wire::Malformed;

use super::MAX_EXACT_VALUES;

/// 2^14 registers take 16 KiB and give a standard error of 0.8 %.
const REGISTERS_LOG2: u8 = 14;

/// The accumulator of a distinct count.
#[derive(Clone, Debug)]
pub(crate) enum Distinct {
    /// The fingerprint of each distinct value, and the most that are kept.
    Exact(BTreeSet<u64>, usize),
    Sketch(Box<HllUnion>),
}

/// Hashes a column value. Tablets of all versions must compute the same fingerprint.
pub(crate) fn fingerprint(field: Field<'_>) -> u64 {
    match field {
        Field::Null => 0,
        Field::Bool(truth) => truth.into(),
        Field::Whole(whole) => whole.cast_unsigned(),
        Field::Real(real) if real.is_nan() => u64::MAX,
        // Adding 0 normalizes -0 to 0.
        Field::Real(real) => (real + 0.0).to_bits(),
        Field::Text(text) => murmur64(text.as_bytes(), 0),
    }
}

fn empty_sketch() -> Box<HllUnion> {
    Box::new(HllUnion::new(REGISTERS_LOG2).expect("the number of registers is valid"))
}

impl Distinct {
    pub(crate) fn new(max_exact_values: usize) -> Self {
        Self::Exact(BTreeSet::new(), max_exact_values)
    }

    pub(crate) fn add(&mut self, field: Field<'_>) {
        self.insert(fingerprint(field));
    }

    fn insert(&mut self, fingerprint: u64) {
        match self {
            Self::Sketch(sketch) => sketch.update_value(fingerprint),
            Self::Exact(fingerprints, max_values) => {
                if fingerprints.insert(fingerprint) && fingerprints.len() > *max_values {
                    self.convert_to_sketch(empty_sketch());
                }
            }
        }
    }

    fn convert_to_sketch(&mut self, sketch: Box<HllUnion>) {
        let exact = std::mem::replace(self, Self::Sketch(sketch));
        self.merge(&exact);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        match (&mut *self, other) {
            (_, Self::Exact(fingerprints, _)) => {
                for fingerprint in fingerprints {
                    self.insert(*fingerprint);
                }
            }
            (Self::Exact(..), Self::Sketch(other)) => self.convert_to_sketch(other.clone()),
            (Self::Sketch(sketch), Self::Sketch(other)) => {
                sketch.update(&other.to_sketch(HllType::Hll8));
            }
        }
    }

    pub(crate) fn count(&self) -> u64 {
        match self {
            Self::Exact(fingerprints, _) => fingerprints.len() as u64,
            // This estimator does not depend on the order of the values. The lower bound keeps an estimate from being
            // mistaken for an exact count.
            Self::Sketch(sketch) => {
                (sketch.composite_estimate().round() as u64).max(MAX_EXACT_VALUES as u64 + 1)
            }
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Exact(fingerprints, _) => fingerprints.len() * 2 * size_of::<u64>(),
            Self::Sketch(sketch) => sketch.estimated_size(),
        }
    }

    pub(crate) fn to_wire(&self) -> pb::Part {
        let mut part = pb::Part::default();
        match self {
            Self::Exact(fingerprints, _) => {
                part.fingerprints = fingerprints.iter().copied().collect()
            }
            Self::Sketch(sketch) => part.sketch = sketch.serialize(HllType::Hll8).into(),
        }
        part
    }

    pub(crate) fn from_wire(part: &pb::Part) -> Result<Self, Malformed> {
        if part.sketch.is_empty() {
            return Ok(Self::Exact(part.fingerprints.iter().copied().collect(), MAX_EXACT_VALUES));
        }

        let mut sketch = empty_sketch();
        sketch.update(&HllSketch::deserialize(&part.sketch).map_err(|_| Malformed("sketch"))?);
        Ok(Self::Sketch(sketch))
    }
}
