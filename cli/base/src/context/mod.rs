//! `weft context`, and the resolution of a command's connection settings from its context.

mod file;

use std::path::Path;

use serde_json::{Value, json};
use weft_cluster_registry::registry::names;

use super::args::{Context as Command, TargetFlags};
use super::failure::Failure;
use super::output::Output;
pub use file::Contexts;

/// Fills the unset flags from the context `named`, or else from the current context.
///
/// The current context is ignored if the flags name servers, so that its token is never sent to another cluster.
///
/// # Errors
/// Fails if the context does not exist, or if the contexts file cannot be read.
pub fn complete(flags: TargetFlags, named: Option<&str>) -> Result<TargetFlags, Failure> {
    if named.is_none() && !flags.server.is_empty() {
        return Ok(flags);
    }
    complete_from(&Contexts::open()?, flags, named)
}

fn complete_from(contexts: &Contexts, flags: TargetFlags, named: Option<&str>) -> Result<TargetFlags, Failure> {
    match named.or(contexts.current.as_deref()) {
        Some(name) => Ok(flags.or(contexts.get(name)?.clone())),
        None => Ok(flags),
    }
}

/// `flags` and `named` come from the command line and environment variables, without any context applied.
pub fn run(command: Command, flags: TargetFlags, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    let mut contexts = Contexts::open()?;
    match command {
        Command::Add { name, replace } => {
            add(&mut contexts, &name, replace, flags)?;
            let next = match contexts.current.as_deref() == Some(name.as_str()) {
                true => "it is the current context".to_owned(),
                false => format!("select it with `weft context use {name}`"),
            };
            output.print_result(&json!({"context": name}), format_args!("saved context {name}; {next}"))
        }
        Command::List => list(&contexts, named, output),
        Command::Use { name } => {
            contexts.get(&name)?;
            contexts.current = Some(name.clone());
            contexts.save()?;
            let first = match (named, flags.server.is_empty()) {
                (Some(_), _) => ", but WEFT_CONTEXT overrides it",
                (None, false) => ", but WEFT_SERVER overrides it",
                (None, true) => "",
            };
            output.print_result(&json!({"current": name}), format_args!("the current context is now {name}{first}"))
        }
        Command::Delete { name } => {
            contexts.get(&name)?;
            contexts.contexts.remove(&name);
            if contexts.current.as_deref() == Some(name.as_str()) {
                contexts.current = None;
            }
            contexts.save()?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted context {name}"))
        }
    }
}

/// Saves a context, after checking that its token and TLS files are usable.
fn add(contexts: &mut Contexts, name: &str, replace: bool, flags: TargetFlags) -> Result<(), Failure> {
    names::check("context", name).map_err(Failure::invalid)?;
    if flags.server.is_empty() {
        return Err(Failure::invalid("a context requires --server, such as --server n1.example.com:7400"));
    }
    if contexts.contexts.contains_key(name) && !replace {
        return Err(Failure::invalid(format!(
            "context {name} already exists; use --replace to overwrite it and its token"
        )));
    }
    let flags = flags.absolute()?;
    flags.token.token()?;
    let tls = flags.tls.tls().map_err(Failure::invalid)?;
    if tls.is_set() {
        tls.config(&[])?;
    }
    contexts.contexts.insert(name.to_owned(), flags);
    contexts.save()
}

fn list(contexts: &Contexts, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    let current = named.or(contexts.current.as_deref());
    let all = contexts.contexts.iter().map(|(name, flags)| (name, flags, current == Some(name)));
    if output.json {
        return output.line(Value::from_iter(all.map(|(name, flags, is_current)| object(name, flags, is_current))));
    }
    let row = |(name, flags, is_current): (&String, &TargetFlags, bool)| {
        let path = |file: Option<&Path>| file.map(|file| file.display().to_string());
        let token = path(flags.token.file()).or_else(|| flags.token.is_given().then(|| "saved".to_owned()));
        vec![
            String::from(if is_current { "*" } else { "" }),
            name.clone(),
            flags.server.join(","),
            path(flags.tls.ca()).unwrap_or_default(),
            token.unwrap_or_default(),
            flags.namespace.clone().unwrap_or_default(),
        ]
    };
    output.table(&["", "name", "servers", "ca", "token", "namespace"], all.map(row).collect())
}

/// Returns a context for `--json`, without its token.
fn object(name: &str, flags: &TargetFlags, is_current: bool) -> Value {
    json!({
        "name": name, "current": is_current, "servers": flags.server, "tls_ca": flags.tls.ca(),
        "has_token": flags.token.is_given(), "token_file": flags.token.file(), "namespace": flags.namespace,
    })
}

#[cfg(test)]
mod tests;
