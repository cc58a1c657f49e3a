//! Kubernetes' quantities, such as `100m` and `64Mi`.

use serde_json::Value;

const UNITS: [(&str, f64); 15] = [
    ("n", 1e-9),
    ("u", 1e-6),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("P", 1e15),
    ("E", 1e18),
    ("Ki", (1_u64 << 10) as f64),
    ("Mi", (1_u64 << 20) as f64),
    ("Gi", (1_u64 << 30) as f64),
    ("Ti", (1_u64 << 40) as f64),
    ("Pi", (1_u64 << 50) as f64),
    ("Ei", (1_u64 << 60) as f64),
];

/// A quantity that is not negative, as it was written.
#[derive(Clone, Debug)]
pub(super) struct Quantity {
    pub(super) text: String,
    pub(super) amount: f64,
}

impl Quantity {
    pub(super) fn parse(text: &str) -> Option<Quantity> {
        let with_unit = UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, *factor)));
        let (number, factor) = with_unit.unwrap_or((text, 1.0));
        let amount = number.parse::<f64>().ok()? * factor;
        (amount.is_finite() && amount >= 0.0).then(|| Quantity { text: text.to_owned(), amount })
    }

    /// Reads a field of a manifest, which can also be a number.
    pub(super) fn of(field: &Value) -> Option<Quantity> {
        match field {
            Value::String(text) => Quantity::parse(text),
            Value::Number(number) => Quantity::parse(&number.to_string()),
            _ => None,
        }
    }

    /// Rounds up to a whole millicore or KiB.
    pub(super) fn rounded_up(resource: &str, amount: f64) -> Quantity {
        let (unit, factor) = if resource == "cpu" { ("m", 1e-3) } else { ("Ki", 1024.0) };
        let count = (amount / factor).ceil();
        Quantity { text: format!("{count}{unit}"), amount: count * factor }
    }

    pub(super) fn at_least(self, bound: Option<Quantity>) -> Quantity {
        bound.filter(|bound| bound.amount > self.amount).unwrap_or(self)
    }

    pub(super) fn at_most(self, bound: Option<Quantity>) -> Quantity {
        bound.filter(|bound| bound.amount < self.amount).unwrap_or(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_exponents() {
        let amount = |text| Quantity::parse(text).map(|quantity| quantity.amount);
        assert_eq!(["500m", "0.5", "2Ki", "1e3", "1E"].map(amount), [0.5, 0.5, 2048.0, 1e3, 1e18].map(Some));
        assert_eq!(["", "m", "-1", "inf", "NaN", "1KB", "1 Mi"].map(amount), [None; 7]);
    }
}
