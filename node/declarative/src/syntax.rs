//! The text forms of values: strings, numbers, durations, sizes, choices, lists and tables.

use std::collections::BTreeMap;

use humantime_serde::re::humantime;
use weft_cluster_registry::registry::names::shown;

use super::{Section, Setting, SettingError, Value, read_section, write_section};
use crate::nearest_key;

/// One text form of the type `T`.
pub trait Syntax<T> {
    /// Reads a value.
    ///
    /// # Errors
    /// The setting does not have this form.
    fn read(&self, setting: &Setting) -> Result<T, SettingError>;

    /// Writes a value so that `read` returns it unchanged.
    fn write(&self, value: &T) -> Value;
}

/// Returns the error for a setting that does not have the expected form.
pub fn expected(setting: &Setting, form: &str) -> SettingError {
    let found = match &setting.value {
        Value::Text(text) | Value::Plain(text) => shown(text),
        Value::List(_) => "a list".to_owned(),
        Value::Table(_) => "a table".to_owned(),
        scalar => scalar.to_string(),
    };
    SettingError::new(setting, format!("expected {form}, found {found}"))
}

/// Returns the text of a string, quoted or not.
pub fn text_of(setting: &Setting) -> Option<&str> {
    match &setting.value {
        Value::Text(text) | Value::Plain(text) => Some(text),
        _ => None,
    }
}

fn integer_of(setting: &Setting) -> Option<i128> {
    match setting.value {
        Value::Integer(number) => Some(number),
        // Some JSON generators write every number with a fraction.
        Value::Float(number) if number.fract() == 0.0 && number.abs() < 1e15 => Some(number as i128),
        _ => text_of(setting)?.trim().parse().ok(),
    }
}

/// Formats an amount in the first of `units` that divides it.
fn in_largest_unit(amount: u64, units: &[(&str, u64)]) -> Option<Value> {
    let (unit, size) = units.iter().find(|(_, size)| amount > 0 && amount.is_multiple_of(*size))?;
    Some(Value::Text(format!("{}{unit}", amount / size)))
}

/// A string.
pub struct Text;

impl Syntax<String> for Text {
    fn read(&self, setting: &Setting) -> Result<String, SettingError> {
        text_of(setting).map(str::to_owned).ok_or_else(|| expected(setting, "a string in quotes"))
    }

    fn write(&self, text: &String) -> Value {
        Value::Text(text.clone())
    }
}

/// `true` or `false`.
pub struct Flag;

impl Syntax<bool> for Flag {
    fn read(&self, setting: &Setting) -> Result<bool, SettingError> {
        let flag = match setting.value {
            Value::Bool(flag) => Some(flag),
            _ => text_of(setting).and_then(|text| text.to_ascii_lowercase().parse().ok()),
        };
        flag.ok_or_else(|| expected(setting, "true or false"))
    }

    fn write(&self, flag: &bool) -> Value {
        Value::Bool(*flag)
    }
}

/// A number without a unit.
pub struct Number;

impl Syntax<u32> for Number {
    fn read(&self, setting: &Setting) -> Result<u32, SettingError> {
        let number = integer_of(setting).and_then(|number| u32::try_from(number).ok());
        number.ok_or_else(|| expected(setting, "a whole number from 0 to 4294967295"))
    }

    fn write(&self, number: &u32) -> Value {
        Value::Integer((*number).into())
    }
}

impl Syntax<f64> for Number {
    fn read(&self, setting: &Setting) -> Result<f64, SettingError> {
        let number = match setting.value {
            Value::Float(number) => Some(number),
            Value::Integer(number) => Some(number as f64),
            _ => text_of(setting).and_then(|text| text.parse().ok()),
        };
        number.filter(|number| number.is_finite()).ok_or_else(|| expected(setting, "a number, such as 0.5"))
    }

    fn write(&self, number: &f64) -> Value {
        Value::Float(*number)
    }
}

/// A duration such as "5s" or "1h 30m", stored in milliseconds. Only 0 needs no unit.
pub struct Milliseconds;

impl<T: Copy + Into<u64> + TryFrom<u128>> Syntax<T> for Milliseconds {
    fn read(&self, setting: &Setting) -> Result<T, SettingError> {
        let duration = match integer_of(setting) {
            Some(0) => Some(std::time::Duration::ZERO),
            _ => text_of(setting).and_then(|text| humantime::parse_duration(text.trim()).ok()),
        };
        let duration = duration.ok_or_else(|| expected(setting, "a duration such as \"200ms\", \"5s\" or \"7d\""))?;
        if !duration.subsec_nanos().is_multiple_of(1_000_000) {
            return Err(expected(setting, "a whole number of milliseconds"));
        }
        T::try_from(duration.as_millis()).map_err(|_| expected(setting, "a shorter duration"))
    }

    fn write(&self, ms: &T) -> Value {
        const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
        in_largest_unit((*ms).into(), &UNITS).unwrap_or(Value::Integer(0))
    }
}

/// A size such as "64KiB", or a number of bytes.
pub struct Size;

impl<T: Copy + Into<u64> + TryFrom<i128>> Syntax<T> for Size {
    fn read(&self, setting: &Setting) -> Result<T, SettingError> {
        let with_unit = || Some(text_of(setting)?.trim().parse::<bytesize::ByteSize>().ok()?.as_u64().into());
        let bytes = integer_of(setting).or_else(with_unit).filter(|bytes| *bytes >= 0);
        let bytes = bytes.ok_or_else(|| expected(setting, "a size such as \"64KiB\" or \"10GB\""))?;
        T::try_from(bytes).map_err(|_| expected(setting, "a smaller size"))
    }

    fn write(&self, bytes: &T) -> Value {
        const UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
        let bytes: u64 = (*bytes).into();
        // A size with a unit is parsed as a floating-point number.
        let is_exact = bytes < 1 << f64::MANTISSA_DIGITS;
        in_largest_unit(bytes, &UNITS).filter(|_| is_exact).unwrap_or(Value::Integer(bytes.into()))
    }
}

/// One of several words, each of which stands for a value of a protobuf enum.
pub struct Choice(pub &'static [(&'static str, i32)]);

impl Syntax<i32> for Choice {
    fn read(&self, setting: &Setting) -> Result<i32, SettingError> {
        let word = text_of(setting).unwrap_or_default().trim().to_ascii_lowercase().replace('_', "-");
        if let Some((_, value)) = self.0.iter().find(|(name, _)| *name == word) {
            return Ok(*value);
        }
        let names: Vec<&str> = self.0.iter().map(|(name, _)| *name).collect();
        let mut error = expected(setting, &format!("one of {}", names.join(", ")));
        error.problem.extend(nearest_key(&word, &names).map(|nearest| format!("; did you mean `{nearest}`?")));
        Err(error)
    }

    fn write(&self, value: &i32) -> Value {
        let name = self.0.iter().find(|(_, known)| known == value);
        name.map_or(Value::Integer((*value).into()), |(name, _)| Value::Text((*name).to_owned()))
    }
}

/// A value whose absence differs from its default.
pub struct Optional<S>(pub S);

impl<T, S: Syntax<T>> Syntax<Option<T>> for Optional<S> {
    fn read(&self, setting: &Setting) -> Result<Option<T>, SettingError> {
        self.0.read(setting).map(Some)
    }

    fn write(&self, value: &Option<T>) -> Value {
        value.as_ref().map_or(Value::List(Vec::new()), |value| self.0.write(value))
    }
}

/// A list. A single value stands for a list of one, and the unquoted text of an annotation is split at commas.
pub struct List<S>(pub S);

impl<T, S: Syntax<T>> Syntax<Vec<T>> for List<S> {
    fn read(&self, setting: &Setting) -> Result<Vec<T>, SettingError> {
        match &setting.value {
            Value::List(items) => items.iter().map(|item| self.0.read(item)).collect(),
            Value::Plain(text) => {
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                items.map(|item| self.0.read(&Value::Plain(item.to_owned()).into())).collect()
            }
            _ => Ok(vec![self.0.read(setting)?]),
        }
    }

    fn write(&self, items: &Vec<T>) -> Value {
        Value::List(items.iter().map(|item| self.0.write(item).into()).collect())
    }
}

/// A table with fixed keys.
pub struct Table;

impl<T: Section> Syntax<T> for Table {
    fn read(&self, setting: &Setting) -> Result<T, SettingError> {
        read_section(setting)
    }

    fn write(&self, section: &T) -> Value {
        Value::Table(write_section(section))
    }
}

/// A table with arbitrary keys.
pub struct Map<S>(pub S);

impl<T, S: Syntax<T>> Syntax<BTreeMap<String, T>> for Map<S> {
    fn read(&self, setting: &Setting) -> Result<BTreeMap<String, T>, SettingError> {
        let Value::Table(entries) = &setting.value else { return Err(expected(setting, "a table")) };
        let mut map = BTreeMap::new();
        for (key, setting) in entries {
            map.insert(key.clone(), self.0.read(setting).map_err(|error| error.within(key))?);
        }
        Ok(map)
    }

    fn write(&self, map: &BTreeMap<String, T>) -> Value {
        Value::Table(map.iter().map(|(key, value)| (key.clone(), self.0.write(value).into())).collect())
    }
}
