//! Parses the node's own `/metrics` page.

/// The age from which an open Kafka transaction is reported as a problem, in milliseconds.
pub const LONG_TRANSACTION_MS: u64 = 30_000;

/// One sample of a metric, with its labels.
#[derive(Debug, PartialEq)]
pub struct MetricSample<'a> {
    /// The metric's name, including a suffix such as `_total`.
    pub name: &'a str,
    labels: &'a str,
    /// The current value.
    pub value: f64,
}

impl<'a> MetricSample<'a> {
    /// Returns a label's value, or an empty string. Escapes are not handled, because Weft's label values are only names
    /// and codes.
    pub fn label(&self, name: &str) -> &'a str {
        let found = self.labels.split(',').find_map(|label| label.strip_prefix(name)?.strip_prefix("=\""));
        found.and_then(|value| value.strip_suffix('"')).unwrap_or_default()
    }
}

/// Parses the samples of a page in the OpenMetrics format.
pub fn read(page: &str) -> impl Iterator<Item = MetricSample<'_>> {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some(MetricSample { name, labels: labels.trim_end_matches('}'), value: value.parse().ok()? })
    })
}

/// Returns the value of the first sample with this name.
pub fn value(page: &str, name: &str) -> Option<f64> {
    read(page).find(|measure| measure.name == name).map(|measure| measure.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_by_name_and_label() {
        let page = "# TYPE a gauge\na 1.5\nb_total{namespace=\"default\",service=\"shop.Cart\"} 7\n# EOF\n";
        assert_eq!(value(page, "a"), Some(1.5));
        let found = read(page).find(|measure| measure.name == "b_total").expect("b");
        assert_eq!((found.label("service"), found.label("names"), found.value), ("shop.Cart", "", 7.0));
    }
}
