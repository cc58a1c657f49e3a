//! The keys of the last release's configuration file: in a file, as `--set` flags, and as environment variables.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use toml::Value;

use crate::breaks;
use crate::facts::Facts;
use crate::node::{Sandbox, certificate_flags};

/// A key with its section, and its value.
type Setting = (String, Value);

/// Checks that every key of a file is accepted with its value, and that a node could start with those keys.
pub(crate) fn check(binary: &Path, file: &Path) -> Result<()> {
    let sandbox = Sandbox::new(binary, &["n1"])?;
    let released = settings(&fs::read_to_string(file)?)?;
    let accepted = accepted(&sandbox, &released);
    breaks::check("configuration", &facts(&released), &facts(&accepted))?;

    write_file(&sandbox, &accepted)?;
    let mut command = sandbox.command();
    command.args(["config", "check", "--name", "n1", "--dir", "data", "--bootstrap-expect", "1"]);
    command.args(["--config", "weft.toml", "--set", "api.insecure=true"]).args(certificate_flags("n1"));
    sandbox.run(&mut command).map(drop)
}

fn settings(file: &str) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    let mut tables = vec![(String::new(), file.parse::<toml::Table>()?)];
    while let Some((prefix, table)) = tables.pop() {
        for (key, value) in table {
            match value {
                Value::Table(inner) => tables.push((format!("{prefix}{key}."), inner)),
                value => settings.push((format!("{prefix}{key}"), value)),
            }
        }
    }
    Ok(settings)
}

fn facts(settings: &[Setting]) -> Facts {
    settings.iter().map(|(key, value)| format!("{key} | accepts {value}")).collect()
}

/// Returns the settings that the binary accepts. It bisects, because trying each would take hundreds of commands.
fn accepted(sandbox: &Sandbox, settings: &[Setting]) -> Vec<Setting> {
    match (load(sandbox, settings), settings) {
        (Ok(()), _) => settings.to_vec(),
        (Err(error), [] | [_]) => {
            eprintln!("{error:#}");
            Vec::new()
        }
        (Err(_), _) => {
            let (first, second) = settings.split_at(settings.len() / 2);
            [accepted(sandbox, first), accepted(sandbox, second)].concat()
        }
    }
}

fn load(sandbox: &Sandbox, settings: &[Setting]) -> Result<()> {
    write_file(sandbox, settings)?;
    sandbox.run(sandbox.command().args(["config", "show", "--config", "weft.toml"])).context("in a file")?;

    let texts: Vec<_> = settings.iter().filter_map(|(key, value)| Some((key, as_text(value)?))).collect();
    let variables = texts.iter().map(|(key, text)| (format!("WEFT_{}", key.replace('.', "__").to_uppercase()), text));
    sandbox.run(sandbox.command().args(["config", "show"]).envs(variables)).context("as an environment variable")?;
    let flags = texts.iter().map(|(key, text)| format!("--set={key}={text}"));
    sandbox.run(sandbox.command().args(["config", "show"]).args(flags)).context("as a --set flag")?;
    Ok(())
}

/// Returns a value as it is written after `--set KEY=`. Lists and empty strings have no such form.
fn as_text(value: &Value) -> Option<String> {
    match value {
        Value::Array(_) => None,
        Value::String(text) if text.is_empty() => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

fn write_file(sandbox: &Sandbox, settings: &[Setting]) -> Result<()> {
    let lines: Vec<String> = settings.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    Ok(fs::write(sandbox.path("weft.toml"), lines.concat())?)
}
