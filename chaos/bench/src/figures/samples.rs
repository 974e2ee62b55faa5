//! Summaries of the values that repeated runs measured.

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        n if n % 2 == 1 => values[n / 2],
        n => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

pub(super) fn worst(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

pub(super) fn lowest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::INFINITY, f64::min)
}

/// Our value of each round, relative to etcd's.
pub(super) fn ratios(ours: &[f64], etcd: &[f64]) -> Vec<f64> {
    ours.iter()
        .zip(etcd)
        .map(|(ours, etcd)| ours / etcd)
        .collect()
}

pub(super) fn list(values: &[f64], digits: usize) -> String {
    let texts: Vec<_> = values
        .iter()
        .map(|value| format!("{value:.digits$}"))
        .collect();
    texts.join(", ")
}

/// The lowest and the highest value.
pub(super) fn range(values: &[f64], digits: usize) -> String {
    let ends = [f64::min, f64::max]
        .into_iter()
        .filter_map(|end| values.iter().copied().reduce(end));
    let mut texts: Vec<_> = ends.map(|value| format!("{value:.digits$}")).collect();
    texts.dedup();
    texts.join("–")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle_value() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0]), 2.5);
        assert_eq!(worst(&[1.0, 7.0, 2.0]), 7.0);
    }

    #[test]
    fn a_range_names_each_of_its_ends_once() {
        assert_eq!(range(&[2.0, 7.0, 1.0], 1), "1.0–7.0");
        assert_eq!(range(&[2.01, 2.02], 1), "2.0");
        assert_eq!(range(&[], 1), "");
    }
}
