//! Estimates the size of the rows in one index.
//!
//! Insertions are counted exactly. An index does not know the sizes of the rows that it removes, so these count as
//! average rows, and a sample of the remaining rows corrects the estimate afterwards.

/// A sample replaces the estimate if they differ by more than this many standard errors.
const MAX_STANDARD_ERRORS: f64 = 3.0;

/// The estimated size of the rows in one index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SizeEstimate {
    bytes: u64,
    /// The number of rows that `bytes` covers.
    rows: u64,
    /// Whether the estimate rests on an assumption that no sample has checked yet.
    pub(crate) needs_sample: bool,
}

impl SizeEstimate {
    pub(crate) fn new(bytes: u64, rows: u64, needs_sample: bool) -> Self {
        Self { bytes: if rows == 0 { 0 } else { bytes }, rows, needs_sample }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn add_row(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        self.rows += 1;
    }

    /// Accounts for removed rows, given the number of rows that are left.
    pub(crate) fn shrink_to(&mut self, rows: u64) {
        if rows < self.rows {
            let bytes = u128::from(self.bytes) * u128::from(rows) / u128::from(self.rows);
            *self = Self::new(bytes as u64, rows, true);
        }
    }

    /// Corrects the estimate if the sizes of randomly chosen rows contradict it. A sample that merely differs by chance
    /// changes nothing, so that the reported size does not fluctuate.
    pub(crate) fn correct(&mut self, sizes: &[usize]) {
        if sizes.is_empty() || self.rows == 0 {
            return;
        }

        let count = sizes.len() as f64;
        let rows = self.rows as f64;
        let mean = sizes.iter().sum::<usize>() as f64 / count;
        let variance = sizes.iter().map(|size| (*size as f64 - mean).powi(2)).sum::<f64>() / count;

        // The last factor is the finite population correction: a sample of all rows has no error.
        let error = (variance / count * (1.0 - count / rows).max(0.0)).sqrt();
        if (self.bytes as f64 / rows - mean).abs() > MAX_STANDARD_ERRORS * error {
            self.bytes = (mean * rows).round() as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insertions_are_exact_and_removals_are_average() {
        let mut size = SizeEstimate::default();
        [10, 20, 30, 140].into_iter().for_each(|bytes| size.add_row(bytes));
        size.shrink_to(4);
        assert_eq!((size.bytes(), size.needs_sample), (200, false));
        size.shrink_to(1);
        assert_eq!((size.bytes(), size.needs_sample), (50, true));
        size.shrink_to(0);
        size.add_row(7);
        assert_eq!(size.bytes(), 7);
    }

    #[test]
    fn only_a_significant_difference_changes_the_estimate() {
        let mut size = SizeEstimate::new(1_000_000, 10_000, true);
        size.correct(&[52, 152].repeat(100));
        size.correct(&[]);
        assert_eq!(size.bytes(), 1_000_000);
        size.correct(&[5, 15].repeat(100));
        assert_eq!(size.bytes(), 100_000);
    }

    #[test]
    fn a_sample_of_all_rows_is_exact() {
        let mut size = SizeEstimate::new(1000, 3, true);
        size.correct(&[1, 2, 900]);
        assert_eq!(size.bytes(), 903);
    }
}
