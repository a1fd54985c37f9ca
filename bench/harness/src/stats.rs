//! Summary statistics of repeated measurements.

use serde::Serialize;

/// Returns the middle value, or the mean of the middle two.
///
/// # Panics
/// If `values` is empty.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// The range and the representative value of repeated measurements.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct SampleSpread {
    /// The lowest value.
    pub min: f64,
    /// The representative value: the median, or the minimum with [`Self::from_values_using_min`].
    pub value: f64,
    /// The highest value.
    pub max: f64,
}

impl SampleSpread {
    /// Summarizes values by their [`median`]. Without a value, every field is NaN.
    pub fn from_values(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (Some(&min), Some(&max)) = (values.first(), values.last()) else {
            return Self { min: f64::NAN, value: f64::NAN, max: f64::NAN };
        };
        Self { min, value: median(values), max }
    }

    /// Summarizes absolute values by their minimum, because other programs on the processor can
    /// double a repetition's time, even in CPU time.
    pub fn from_values_using_min(values: impl IntoIterator<Item = f64>) -> Self {
        let spread = Self::from_values(values);
        Self { value: spread.min, ..spread }
    }

    /// Formats the value as a factor, with its range.
    pub fn format_as_ratio(self) -> String {
        format!("{:.2}x ({:.2}-{:.2})", self.value, self.min, self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_and_even_sample_counts() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn spread_of_an_even_sample_count_has_the_mean_of_the_middle_two() {
        let SampleSpread { min, value, max } = SampleSpread::from_values([4.0, 1.0, 2.0, 3.0]);
        assert_eq!([min, value, max], [1.0, 2.5, 4.0]);
    }
}
