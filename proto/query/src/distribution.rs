//! Percentiles, which are exact for few values and estimated with DDSketch for many.

use datasketches::ddsketch::{DdSketch, DdSketchBuilder, StoreKind};
use stela_proto::tablet as pb;
use stela_types::wire::Malformed;

use super::MAX_EXACT_VALUES;
use super::function::MILLION;

/// The maximum relative error of a value from a sketch.
const RELATIVE_ERROR: f64 = 0.001;

/// The accumulator of a percentile. Values are ordered as minus infinity, finite numbers, infinity, NaN.
#[derive(Clone, Debug)]
pub(crate) struct Distribution {
    /// The finite numbers, until a sketch replaces them.
    exact: Vec<f64>,
    max_exact_values: usize,
    sketch: Option<Box<DdSketch<u64>>>,
    minus_infinities: u64,
    infinities: u64,
    nans: u64,
}

impl Distribution {
    pub(crate) fn new(max_exact_values: usize) -> Self {
        Self {
            exact: Vec::new(),
            max_exact_values,
            sketch: None,
            minus_infinities: 0,
            infinities: 0,
            nans: 0,
        }
    }

    pub(crate) fn add(&mut self, number: f64) {
        match number {
            f64::NEG_INFINITY => self.minus_infinities += 1,
            f64::INFINITY => self.infinities += 1,
            _ if number.is_nan() => self.nans += 1,
            _ if self.sketch.is_none() && self.exact.len() < self.max_exact_values => {
                self.exact.push(number)
            }
            _ => self.sketch_mut().update(number),
        }
    }

    /// Returns the sketch, creating it from the exact values if necessary.
    fn sketch_mut(&mut self) -> &mut DdSketch<u64> {
        self.sketch.get_or_insert_with(|| {
            // The other kinds of stores lose accuracy or grow if a few values are far from the rest.
            let sketch = DdSketchBuilder::new(RELATIVE_ERROR).store(StoreKind::Sparse).build();
            let mut sketch = sketch.expect("the accuracy is valid");
            for number in std::mem::take(&mut self.exact) {
                sketch.update(number);
            }
            Box::new(sketch)
        })
    }

    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), Malformed> {
        for number in &other.exact {
            self.add(*number);
        }
        self.minus_infinities += other.minus_infinities;
        self.infinities += other.infinities;
        self.nans += other.nans;

        match &other.sketch {
            Some(sketch) => self.sketch_mut().merge(sketch).map_err(|_| Malformed("sketch")),
            None => Ok(()),
        }
    }

    /// Returns a percentile, given in millionths, by linear interpolation between the two nearest values. Returns
    /// `None` if there are no values.
    pub(crate) fn percentile(mut self, millionths: u32) -> Option<f64> {
        interpolate_percentile(self.count(), millionths, |rank| self.value_at_rank(rank))
    }

    pub(crate) fn count(&self) -> u64 {
        self.minus_infinities + self.finite_count() + self.infinities + self.nans
    }

    fn finite_count(&self) -> u64 {
        self.sketch.as_ref().map_or(self.exact.len() as u64, |sketch| sketch.total_weight())
    }

    /// Returns the value with this 0-based rank.
    fn value_at_rank(&mut self, rank: u64) -> Option<f64> {
        // The infinities and NaNs are only counted, and rank on either side of the finite numbers.
        let Some(rank) = rank.checked_sub(self.minus_infinities) else {
            return Some(f64::NEG_INFINITY);
        };
        if let Some(above) = rank.checked_sub(self.finite_count()) {
            return Some(if above < self.infinities { f64::INFINITY } else { f64::NAN });
        }

        match &self.sketch {
            None => Some(*self.exact.select_nth_unstable_by(rank as usize, f64::total_cmp).1),
            Some(sketch) if rank == 0 => sketch.min_value(),
            // The sketch rounds a rank down.
            Some(sketch) => {
                let quantile = (rank as f64 + 0.5) / (self.finite_count() - 1) as f64;
                sketch.quantile(quantile.min(1.0)).ok()?
            }
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let sketch = self.sketch.as_ref().map_or(0, |sketch| sketch.estimated_size());
        self.exact.len() * size_of::<f64>() + sketch
    }

    pub(crate) fn into_wire(self) -> Result<pb::Part, Malformed> {
        let Self { exact: numbers, sketch, minus_infinities, infinities, nans, .. } = self;
        let sketch = sketch.map(|sketch| sketch.serialize_compat()).transpose();
        let sketch = sketch.map_err(|_| Malformed("sketch"))?.unwrap_or_default().into();
        Ok(pb::Part { numbers, sketch, minus_infinities, infinities, nans, ..Default::default() })
    }

    pub(crate) fn from_wire(part: &pb::Part) -> Result<Self, Malformed> {
        let pb::Part { minus_infinities, infinities, nans, .. } = *part;
        let mut decoded =
            Self { minus_infinities, infinities, nans, ..Self::new(MAX_EXACT_VALUES) };

        if !part.sketch.is_empty() {
            let sketch = DdSketch::deserialize_compat(&part.sketch, StoreKind::Sparse);
            decoded.sketch = Some(Box::new(sketch.map_err(|_| Malformed("sketch"))?));
        }
        for number in &part.numbers {
            decoded.add(*number);
        }
        Ok(decoded)
    }
}

/// Returns a percentile of `count` values, of which `value_at_rank` returns the one with a 0-based rank.
pub(crate) fn interpolate_percentile(
    count: u64,
    millionths: u32,
    mut value_at_rank: impl FnMut(u64) -> Option<f64>,
) -> Option<f64> {
    let scaled_rank = u128::from(count.checked_sub(1)?) * u128::from(millionths);
    let rank = (scaled_rank / u128::from(MILLION)) as u64;
    let remainder = scaled_rank % u128::from(MILLION);

    let low = value_at_rank(rank)?;
    let high = if remainder == 0 { low } else { value_at_rank(rank + 1)? };
    let fraction = remainder as f64 / f64::from(MILLION);
    Some(if low == high { low } else { low * (1.0 - fraction) + high * fraction })
}
