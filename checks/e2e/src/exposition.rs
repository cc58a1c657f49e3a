//! A strict parser for a metrics page.
//!
//! Source: OpenMetrics 1.0, text format.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};

/// One value of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub value: f64,
}

/// Parses the body of a metrics response.
///
/// # Errors
/// The page violates the format. The error names the first violation.
pub fn read(page: &str) -> Result<Vec<Sample>> {
    let (lines, rest) = page.split_once("# EOF\n").context("the page does not end with # EOF")?;
    ensure!(rest.is_empty(), "there is text after # EOF");
    let mut samples = Vec::<Sample>::new();
    let mut kinds = BTreeMap::new();
    let mut series = BTreeSet::new();
    let mut family = ("", "");
    for line in lines.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            family = declaration.split_once(' ').with_context(|| format!("no type: {line}"))?;
            ensure!(kinds.insert(family.0, family.1).is_none(), "{} is declared twice", family.0);
            continue;
        }
        if line.starts_with("# HELP ") || line.starts_with("# UNIT ") {
            continue;
        }
        let sample = sample(line).with_context(|| format!("invalid sample: {line}"))?;
        let suffix =
            sample.name.strip_prefix(family.0).with_context(|| format!("{line} does not belong to {}", family.0))?;
        let fits = match family.1 {
            "counter" => suffix == "_total",
            "gauge" | "unknown" => suffix.is_empty(),
            "info" => suffix == "_info",
            "histogram" => ["_bucket", "_sum", "_count"].contains(&suffix),
            other => bail!("{} has the type {other}", family.0),
        };
        ensure!(fits, "{} is not a valid name for a {}", sample.name, family.1);
        ensure!(series.insert((sample.name.clone(), sample.labels.clone())), "duplicate series: {line}");
        samples.push(sample);
    }
    check_histograms(&samples)?;
    Ok(samples)
}

fn sample(line: &str) -> Option<Sample> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = match series.split_once('{') {
        Some((name, labels)) => (name, labels.strip_suffix('}')?),
        None => (series, ""),
    };
    let is_name = |name: &str| {
        let letters = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        name.bytes().all(letters) && !name.is_empty() && !name.starts_with(|first: char| first.is_ascii_digit())
    };
    let mut read = BTreeMap::new();
    let mut rest = labels;
    while !rest.is_empty() {
        let (label, more) = rest.split_once("=\"")?;
        let (value, more) = more.split_once('"')?;
        rest = if more.is_empty() { more } else { more.strip_prefix(',')? };
        read.insert(Some(label).filter(|label| is_name(label))?.to_owned(), value.to_owned()).is_none().then_some(())?;
    }
    is_name(name).then_some(Sample { name: name.to_owned(), labels: read, value: value.parse().ok()? })
}

/// Checks that bucket counts never decrease, and that the last bucket is `+Inf` and equals the total count.
fn check_histograms(samples: &[Sample]) -> Result<()> {
    let mut last = BTreeMap::new();
    for sample in samples {
        let mut labels = sample.labels.clone();
        let bound = labels.remove("le");
        if let Some(name) = sample.name.strip_suffix("_bucket") {
            let before = last.insert((name.to_owned(), labels), (sample.value, bound.clone()));
            let smaller = before.is_some_and(|(before, _)| sample.value < before);
            ensure!(!smaller, "a bucket of {name} holds less than the one before it: {bound:?}");
        }
    }
    for sample in samples {
        let Some(name) = sample.name.strip_suffix("_count") else { continue };
        if let Some((all, bound)) = last.get(&(name.to_owned(), sample.labels.clone())) {
            ensure!(bound.as_deref() == Some("+Inf"), "{name} does not end with a +Inf bucket");
            ensure!(*all == sample.value, "{name} counts {} and has {all} in its buckets", sample.value);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_format_violations() {
        let good = "# HELP a A.\n# TYPE a counter\na_total{b=\"c\",d=\"e\"} 1\n# TYPE h histogram\nh_sum 1.5\nh_count 2\n\
                    h_bucket{le=\"1.0\"} 1\nh_bucket{le=\"+Inf\"} 2\n# EOF\n";
        let samples = read(good).expect("the page is valid");
        assert_eq!((samples.len(), &*samples[0].labels["d"], samples[0].value), (5, "e", 1.0));
        for (from, to) in [
            ("# EOF\n", ""),
            ("a_total", "a"),
            ("a_total", "b_total"),
            ("d=\"e\"", "b=\"e\""),
            ("} 1\n# TYPE h", "} one\n# TYPE h"),
            ("le=\"1.0\"} 1", "le=\"1.0\"} 3"),
            ("h_count 2", "h_count 3"),
            ("# TYPE h histogram", "# TYPE a counter"),
        ] {
            assert!(read(&good.replace(from, to)).is_err(), "{from} -> {to}");
        }
    }
}
