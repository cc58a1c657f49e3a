//! Merges the file, environment variables and flags into a checked [`Config`].

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::Deserialize;

use super::Config;
use super::check::{self, ConfigError};
use super::decode::{DecodeError, Decoder, Problem};
use super::layer::{Layer, merge};
use super::suggest;

/// The sources of a configuration. Flags override environment variables, which override the file.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The file's path and contents.
    pub file: Option<(PathBuf, String)>,
    /// The environment variables. Names that do not start with `WEFT_` are skipped, except that `HOME` replaces `~` in
    /// paths.
    pub variables: Vec<(String, String)>,
    /// For each flag: its name (`--listen`), the key that it sets (`node.listen`) and its value.
    pub flags: Vec<(String, String, String)>,
}

/// Reads all sources into a configuration and validates it.
///
/// # Errors
/// Returns the first error, with its source, its key and the remedy.
pub fn load(sources: &Sources) -> Result<Config, ConfigError> {
    let (layers, errors) = layers(sources);
    match errors.into_iter().next() {
        Some(error) => Err(error),
        None => compose(&layers),
    }
}

/// Like [`load`], but continues after an error.
///
/// # Errors
/// Returns all errors, except errors that are caused by another one.
pub fn load_collecting_errors(sources: &Sources) -> Result<Config, Vec<ConfigError>> {
    let (mut layers, mut errors) = layers(sources);
    let mut reset_keys = BTreeSet::new();
    loop {
        let error = match compose(&layers) {
            Ok(config) if errors.is_empty() => return Ok(config),
            Ok(_) => return Err(errors),
            Err(error) => error,
        };

        // Resetting the key to its default uncovers the next error. An error that the reset causes is not reported.
        let key = subject(&error).to_owned();
        let mut is_reset = false;
        for layer in layers.iter_mut().filter(|layer| error.origin.is_empty() || error.origin == layer.name) {
            is_reset |= layer.remove(&key);
        }
        if !reset_keys.iter().any(|reset: &String| *reset == key || error.reason.contains(reset)) {
            errors.push(error);
        }
        reset_keys.insert(key);
        if !is_reset {
            return Err(errors);
        }
    }
}

/// The readable sources, lowest priority first, and the errors of the others.
fn layers(sources: &Sources) -> (Vec<Layer>, Vec<ConfigError>) {
    let file = sources.file.iter().map(|(path, text)| Layer::from_file(path, text));
    let variables = sources.variables.iter().filter_map(|(name, text)| Layer::from_variable(name, text).transpose());
    let flags = sources.flags.iter().map(|(flag, key, text)| Layer::from_setting(flag, key, text));

    let mut layers = Vec::new();
    let mut errors = Vec::new();
    for layer in file.chain(variables).chain(flags) {
        match layer {
            Ok(layer) => layers.push(layer),
            Err(error) => errors.push(error),
        }
    }
    if let Some((_, home)) = sources.variables.iter().find(|(name, home)| name == "HOME" && !home.is_empty()) {
        for layer in &mut layers {
            layer.table.iter_mut().for_each(|(_, value)| expand_tilde(value, home));
        }
    }
    (layers, errors)
}

/// Expands `~` and `~/PATH`, as a shell does. No setting other than a path can have such a value.
fn expand_tilde(value: &mut toml::Value, home: &str) {
    match value {
        toml::Value::String(text) if text == "~" || text.starts_with("~/") => text.replace_range(..1, home),
        toml::Value::Array(items) => items.iter_mut().for_each(|item| expand_tilde(item, home)),
        toml::Value::Table(table) => table.iter_mut().for_each(|(_, item)| expand_tilde(item, home)),
        _ => {}
    }
}

fn compose(layers: &[Layer]) -> Result<Config, ConfigError> {
    let mut merged = toml::Table::new();
    for layer in layers {
        merge(&mut merged, &layer.table);
    }
    let config = Config::deserialize(Decoder(&merged.into())).map_err(|error| explain(error, layers))?;
    config.validate()?;
    Ok(config)
}

/// The key that an error is about; for a list entry, the list's key. The reason of an error without a key starts with one.
fn subject(error: &ConfigError) -> &str {
    let text = if error.key.is_empty() { &error.reason } else { &error.key };
    text.split(['[', ' ', ':', ',']).next().unwrap_or_default()
}

/// Adds the source of the value and a remedy.
fn explain(DecodeError { key, problem }: DecodeError, layers: &[Layer]) -> ConfigError {
    let reason = match problem {
        Problem::UnknownKey(known) if key.contains('[') => suggest::unknown_entry_key(&key, known),
        Problem::UnknownKey(_) => suggest::unknown_key(&key),
        Problem::InvalidValue(reason) => match check::default_of(&key) {
            Some(default) => format!("{reason}; the default is {default}"),
            None => reason,
        },
    };
    let mut error = ConfigError { origin: String::new(), key, reason };
    // Only a file can hold a quoted key with a dot or a space, which the lookup does not find.
    let source = layers.iter().rev().find(|layer| layer.contains(subject(&error))).or(layers.first());
    error.origin = source.map(|layer| layer.name.clone()).unwrap_or_default();
    error
}
