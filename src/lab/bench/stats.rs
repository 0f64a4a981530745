//! Medians, spreads and ratios of few samples.

use serde::Serialize;

use vxmesh_controlplane::compact::OrderBy;

/// A summary of a few numbers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct SampleSummary {
    /// The middle one; the mean of the middle two if they are even in number.
    pub median: f64,
    /// The smallest.
    pub min: f64,
    /// The largest.
    pub max: f64,
    /// The middle of the lower half: a quarter lies below.
    pub lower_quartile: f64,
    /// The middle of the upper half: a quarter lies above.
    pub upper_quartile: f64,
}

impl SampleSummary {
    /// `None` for no numbers at all. NaN counts as larger than everything.
    pub fn of(values: &[f64]) -> Option<SampleSummary> {
        let mut sorted = values.to_vec();
        sorted.order_by(f64::total_cmp);
        Some(SampleSummary {
            median: quantile(&sorted, 0.5)?,
            min: *sorted.first()?,
            max: *sorted.last()?,
            lower_quartile: quantile(&sorted, 0.25)?,
            upper_quartile: quantile(&sorted, 0.75)?,
        })
    }

    /// The distance between the quartiles, relative to the median.
    pub fn spread(&self) -> f64 {
        let distance = self.upper_quartile - self.lower_quartile;
        if distance == 0.0 { 0.0 } else { distance / self.median.abs() }
    }
}

/// The quantile at this share of the sorted numbers, interpolated.
pub(super) fn quantile(sorted: &[f64], share: f64) -> Option<f64> {
    let last = sorted.len().checked_sub(1)?;
    let position = share * last as f64;
    let low = position.floor() as usize;
    let high = position.ceil() as usize;
    let low = sorted.get(low)?;
    let high = sorted.get(high)?;
    Some(low + (high - low) * position.fract())
}

/// The ratio for each round. Both values of a pair come from the same round, so a slow machine
/// affects both. Rounds whose reference is zero are left out.
pub(super) fn ratios(values: &[f64], reference: &[f64]) -> Vec<f64> {
    let pairs = values.iter().zip(reference).filter(|(_, reference)| **reference != 0.0);
    pairs.map(|(value, reference)| value / reference).collect()
}

/// Writes a number with three significant digits.
pub(crate) fn three_digits(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_up_odd_even_single_and_none() {
        let odd = SampleSummary::of(&[5.0, 1.0, 3.0, 2.0, 4.0]).unwrap();
        assert_eq!((odd.min, odd.median, odd.max), (1.0, 3.0, 5.0));
        assert_eq!((odd.lower_quartile, odd.upper_quartile), (2.0, 4.0));
        assert_eq!(odd.spread(), 2.0 / 3.0);
        assert_eq!(SampleSummary::of(&[4.0, 1.0, 2.0, 3.0]).unwrap().median, 2.5);
        let single = SampleSummary::of(&[7.0]).unwrap();
        assert_eq!((single.min, single.median, single.max, single.spread()), (7.0, 7.0, 7.0, 0.0));
        assert_eq!(SampleSummary::of(&[]), None);
        assert_eq!(SampleSummary::of(&[0.0, 0.0]).unwrap().spread(), 0.0);
    }

    #[test]
    fn one_outlier_moves_the_range_and_not_the_spread() {
        let calm = SampleSummary::of(&[10.0, 10.0, 10.0, 10.0, 90.0]).unwrap();
        assert_eq!((calm.median, calm.max, calm.spread()), (10.0, 90.0, 0.0));
    }

    #[test]
    fn ratios_are_of_pairs() {
        // Everything runs at half speed in the second round; the ratio does not show it.
        assert_eq!(ratios(&[10.0, 5.0], &[20.0, 10.0]), [0.5, 0.5]);
        assert_eq!(ratios(&[1.0, 2.0, 3.0], &[0.0, 1.0]), [2.0]);
    }
}
