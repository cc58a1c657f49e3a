//! One source of settings as a TOML table: the file, one environment variable or one flag.

use std::path::Path;

use toml::{Table, Value};

use super::check::{self, ConfigError};
use super::{suggest, value};

/// Environment variables that start with `WEFT_` but belong to the CLI, not to the node's configuration.
pub const OTHER_VARIABLES: [&str; 8] = [
    "WEFT_SERVER",
    "WEFT_CONFIG",
    "WEFT_TLS_CA",
    "WEFT_TLS_CERT",
    "WEFT_TLS_KEY",
    "WEFT_TOKEN",
    "WEFT_TOKEN_FILE",
    "WEFT_FROM_TOKEN",
];

pub(super) struct Layer {
    /// The file's path, or the name of the variable or flag.
    pub(super) name: String,
    pub(super) table: Table,
}

impl Layer {
    pub(super) fn from_file(path: &Path, text: &str) -> Result<Layer, ConfigError> {
        let name = path.display().to_string();
        match text.parse::<Table>() {
            Ok(table) => Ok(Layer { name, table }),
            Err(error) => {
                // The error is logged and the line may hold a secret, so only its position is reported.
                let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
                let line = before.matches('\n').count() + 1;
                let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
                let message = error.message().trim().replace('\n', " ");
                let reason = format!("invalid TOML at line {line}, column {column}: {message}");
                Err(ConfigError { origin: name, key: String::new(), reason })
            }
        }
    }

    /// Returns `None` if the variable is not a setting. `WEFT_LINK__MTU` sets `link.mtu`.
    pub(super) fn from_variable(variable: &str, text: &str) -> Result<Option<Layer>, ConfigError> {
        let name = variable.strip_prefix("WEFT_").filter(|_| !OTHER_VARIABLES.contains(&variable));
        let Some(name) = name.map(str::to_lowercase) else { return Ok(None) };
        if name.contains("__") {
            return Layer::from_setting(variable, &name.replace("__", "."), text).map(Some);
        }
        match check::keys().into_iter().find(|key| key.replace('.', "_") == name) {
            None => Ok(None),
            Some(key) if !key.contains('.') => Layer::from_setting(variable, &key, text).map(Some),
            Some(key) => {
                let correct = key.to_uppercase().replace('.', "__");
                let reason = format!("write WEFT_{correct}, with two underscores after the section");
                Err(ConfigError { origin: variable.to_owned(), key, reason })
            }
        }
    }

    /// The layer of one variable or flag, called `name`.
    pub(super) fn from_setting(name: &str, key: &str, text: &str) -> Result<Layer, ConfigError> {
        let Some(default) = check::default_of(key) else {
            return Err(ConfigError {
                origin: name.to_owned(),
                key: key.to_owned(),
                reason: suggest::unknown_key(key),
            });
        };
        // The value of a string key is taken literally, so a node can be named `7`.
        let value = if default.starts_with('"') { text.into() } else { value::parse(text) };
        Ok(Layer { name: name.to_owned(), table: nest(key, value) })
    }

    /// Whether this layer sets `key`.
    pub(super) fn contains(&self, key: &str) -> bool {
        let mut parts = key.split('.');
        let section = parts.next().and_then(|section| self.table.get(section));
        parts.fold(section, |value, part| value?.get(part)).is_some()
    }

    /// Removes `key`. Returns false if this layer does not set it.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        remove(&mut self.table, key).is_some()
    }
}

/// Merges `upper` into `base`. Tables merge key by key; any other value, including a list, replaces the earlier one.
pub(super) fn merge(base: &mut Table, upper: &Table) {
    for (key, value) in upper {
        match (base.get_mut(key), value) {
            (Some(Value::Table(base)), Value::Table(upper)) => merge(base, upper),
            _ => drop(base.insert(key.clone(), value.clone())),
        }
    }
}

/// The table that sets only `key`.
fn nest(key: &str, value: Value) -> Table {
    let entry = match key.split_once('.') {
        Some((section, rest)) => (section.to_owned(), nest(rest, value).into()),
        None => (key.to_owned(), value),
    };
    Table::from_iter([entry])
}

fn remove(table: &mut Table, key: &str) -> Option<Value> {
    match key.split_once('.') {
        Some((section, rest)) => remove(table.get_mut(section)?.as_table_mut()?, rest),
        None => table.remove(key),
    }
}
