//! A release's configuration file, and its keys as `--set` flags and environment variables.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::facts::Facts;
use crate::node::{Sandbox, certificate_flags};

/// Lists every key of a configuration file with its value, as it is written after `--set KEY=`. Lists and empty strings have no value.
pub(crate) fn keys(file: &str) -> Result<Facts> {
    let mut facts = Facts::new();
    let mut tables = vec![(String::new(), file.parse::<toml::Table>()?)];
    while let Some((prefix, table)) = tables.pop() {
        for (key, value) in table {
            let value = match value {
                toml::Value::Table(inner) => {
                    tables.push((format!("{prefix}{key}."), inner));
                    continue;
                }
                toml::Value::Array(_) => String::new(),
                toml::Value::String(text) => text,
                other => other.to_string(),
            };
            facts.insert(format!("{prefix}{key}={value}"));
        }
    }
    Ok(facts)
}

/// Checks that a node could start with the file. `api.insecure` is a documented upgrade step.
pub(crate) fn check_file(sandbox: &Sandbox, file: &Path) -> Result<()> {
    let mut command = sandbox.command();
    command.args(["config", "check", "--name", "n1", "--dir", "data", "--bootstrap-expect", "1", "--config"]).arg(file);
    sandbox.run(command.args(["--set", "api.insecure=true"]).args(certificate_flags("n1"))).map(drop)
}

/// Checks that every key with a value is accepted as an environment variable and as a flag. `check_file` covers the other keys.
pub(crate) fn check_keys(sandbox: &Sandbox, keys: &Facts) -> Result<()> {
    let settings: Vec<_> =
        keys.iter().filter_map(|key| key.split_once('=')).filter(|(_, value)| !value.is_empty()).collect();
    ensure!(!settings.is_empty(), "no key has a value");
    let variables =
        settings.iter().map(|(key, value)| (format!("WEFT_{}", key.replace('.', "__").to_uppercase()), value));
    sandbox.run(sandbox.command().args(["config", "show"]).envs(variables)).context("as environment variables")?;
    let flags = settings.iter().map(|(key, value)| format!("--set={key}={value}"));
    sandbox.run(sandbox.command().args(["config", "show"]).args(flags)).context("as --set flags")?;
    Ok(())
}
