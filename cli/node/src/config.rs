//! `weft config`, and the sources of a configuration.

use std::path::Path;
use std::sync::Arc;

use serde_json::json;
use weft_cli_base::args::{Config as Command, ConfigSource, Start};
use weft_cli_base::failure::Failure;
use weft_cli_base::input::read_text;
use weft_cli_base::output::{Output, plural};
use weft_host::descriptors::raise_limit;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Disk, Host};
use weft_node::config::{Config, DescriptorShares, Sources};
use weft_tls::TlsConfig;

const DAY_MS: i64 = 86_400_000;
/// The result of `weft config check` for a configuration that does not name the node's certificate.
const CERTIFICATE_NOT_CHECKED: &str = "the configuration is valid, but the node certificate was not checked because tls.ca, \
                             tls.cert and tls.key are not set; pass --ca-cert, --cert and --key to check it";

pub fn run(command: Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Check(start) => {
            let CheckedConfig { config, shares, certified } = examine_with(&start, is_left_to_flags)?;
            let expired = config.tls_expired(&Production::new(Arc::new(OsDisk)));
            if !expired.is_empty() {
                return Err(combine_errors(&expired));
            }
            let (name, until_ms) = certified.clone().unzip();
            let object = json!({
                "ok": true, "name": name, "certificate_until_ms": until_ms, "descriptors": shares.limit,
                "api_connections_max": shares.api, "calls_connections_total_max": shares.calls,
            });
            let cut = shares.describe_reductions(&config).map_or_else(String::new, |cut| format!("; {cut}"));
            let sentence = match certified {
                Some((name, until_ms)) => {
                    let days = (until_ms - Production::new(Arc::new(OsDisk)).wall().0) / DAY_MS;
                    format!("the configuration of {name} is valid; its certificate expires in {}", plural(days, "day"))
                }
                None => CERTIFICATE_NOT_CHECKED.to_owned(),
            };
            output.print_result(&object, format_args!("{sentence}{cut}"))
        }
        Command::Show(source) => {
            let config = load(&source, Vec::new())?;
            let unprintable =
                |error: &dyn std::error::Error| Failure::failed(format!("cannot print the configuration: {error}"));
            if output.json {
                return output.line(serde_json::to_value(&config).map_err(|error| unprintable(&error))?);
            }
            let text = toml::to_string(&config).map_err(|error| unprintable(&error))?;
            output.document(text.trim_end())
        }
    }
}

/// A validated configuration, from which `weft start` can run a node.
pub(super) struct CheckedConfig {
    pub(super) config: Config,
    /// The division of the process's file descriptors.
    pub(super) shares: DescriptorShares,
    /// The node's name, and its certificate's expiry time. `None` if the certificate was not checked.
    certified: Option<(String, i64)>,
}

/// Loads and validates the configuration and the files that it names.
///
/// `weft start` and `weft config check` share these checks, so they reject the same configurations. Transient
/// conditions, such as a port or data directory in use, are detected only at startup.
pub(super) fn examine(start: &Start) -> Result<CheckedConfig, Failure> {
    examine_with(start, |_, _| false)
}

/// Whether the configuration does not name the node's certificate and none exists at the default paths. A configuration
/// file may leave the certificate to the flags of `weft start`.
fn is_left_to_flags(config: &Config, disk: &dyn Disk) -> bool {
    let usual = TlsConfig::default();
    config.tls == usual && ![&usual.ca, &usual.cert, &usual.key].iter().any(|file| disk.exists(file))
}

/// Like [`examine`], but does not check the node's certificate if `skips_certificate` returns true.
fn examine_with(start: &Start, skips_certificate: fn(&Config, &dyn Disk) -> bool) -> Result<CheckedConfig, Failure> {
    let sources = sources(&start.source, super::start::flags(start))?;
    let config = weft_node::config::load_collecting_errors(&sources).map_err(|errors| combine_errors(&errors))?;
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let mut errors = Vec::new();
    let shares = DescriptorShares::of(&config, raise_limit()).map_err(|error| errors.push(error.to_string())).ok();
    let certified = match skips_certificate(&config, &*host.disk()) {
        true => None,
        false => certified(&config, &*host).map_err(|found| errors.extend(found)).ok(),
    };
    errors.extend(check_tilde(&config).err());
    errors.extend(weft_node::unusable_files(&config, &host));
    match shares {
        Some(shares) if errors.is_empty() => Ok(CheckedConfig { config, shares, certified }),
        _ => Err(combine_errors(&errors)),
    }
}

/// Returns the node's name and its certificate's expiry time, or all errors in its certificate files.
fn certified(config: &Config, host: &dyn Host) -> Result<(String, i64), Vec<String>> {
    let tls = &config.tls;
    let disk = host.disk();
    let unreadable = weft_tls::unreadable_files(&*disk, tls);
    if !unreadable.is_empty() {
        return Err(unreadable.iter().map(ToString::to_string).collect());
    }
    let credentials = weft_tls::load(&*disk, tls).map_err(|error| vec![error.to_string()])?;
    let until = weft_tls::check(&credentials, &tls.cert, host.wall()).map_err(|error| vec![error.to_string()])?;
    let name = weft_node::node_name(config, &credentials.name).map_err(|error| vec![error.to_string()])?;
    Ok((name, until.0))
}

/// Combines all errors into one failure, which prints a line for each.
fn combine_errors(errors: &[impl std::fmt::Display]) -> Failure {
    match errors {
        [only] => Failure::invalid(only.to_string()),
        _ => {
            let numbered = errors.iter().enumerate().map(|(index, error)| format!("({}) {error}", index + 1));
            let numbered: Vec<String> = numbered.collect();
            let mut failure = Failure::invalid(format!("{} errors: {}", errors.len(), numbered.join("; ")));
            failure.lines = errors.iter().map(ToString::to_string).collect();
            failure
        }
    }
}

/// Loads the configuration from the file, environment variables and flags. Each of `flags` holds the flag's name, the
/// key that it sets, and the value.
pub(super) fn load(source: &ConfigSource, flags: Vec<(String, String, String)>) -> Result<Config, Failure> {
    weft_node::config::load(&sources(source, flags)?).map_err(|error| Failure::invalid(error.to_string()))
}

pub(super) fn sources(source: &ConfigSource, mut flags: Vec<(String, String, String)>) -> Result<Sources, Failure> {
    for pair in &source.set {
        let (key, text) = pair
            .split_once('=')
            .ok_or_else(|| Failure::invalid(format!("--set {pair}: expected KEY=VALUE, such as link.mtu=1400")))?;
        flags.push(("--set".into(), key.trim().into(), text.trim().into()));
    }
    let file = source.config.as_ref().map(|path| read_text(path).map(|text| (path.clone(), text))).transpose()?;
    let variables =
        std::env::vars_os().filter_map(|(name, text)| Some((name.into_string().ok()?, text.into_string().ok()?)));
    // Earlier releases took `~` literally. A node that has its data there must keep finding it.
    let is_tilde_literal = Path::new("~").is_dir();
    let variables = variables.filter(|(name, _)| !(is_tilde_literal && name == "HOME"));
    Ok(Sources { file, variables: variables.collect(), flags })
}

/// Checks a data directory whose `~` was not expanded. Only an existing one is used.
fn check_tilde(config: &Config) -> Result<(), String> {
    let dir = &config.node.dir;
    if !dir.to_string_lossy().starts_with('~') {
        return Ok(());
    }
    if !dir.exists() {
        return Err(format!(
            "node.dir: cannot expand `~` in {}: that requires the form ~/PATH, the variable HOME, and no directory \
             named `~` in the working directory; use an absolute path",
            dir.display()
        ));
    }
    eprintln!("weft: warning: node.dir: using the existing directory ./{}; `~` is not expanded", dir.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use weft_cli_base::args::{self, Cli};

    use super::*;

    #[test]
    fn start_and_check_report_the_same_errors() {
        let line = "--config none.toml --listen [::1]:7400 --set log.filter=a=loud";
        let errors = |command: &str| {
            let line = format!("weft {command} {line} --set calls.tls_ca=none.pem");
            let start = match Cli::try_parse_from(line.split_whitespace()).expect("it parses").command {
                args::Command::Start(start) | args::Command::Config(Command::Check(start)) => start,
                other => panic!("another command: {other:?}"),
            };
            let start = Start { source: ConfigSource { config: None, ..start.source }, ..*start };
            let filter = examine(&start).map(|_| ()).expect_err("a wrong filter").message;
            assert!(filter.contains("log.filter"), "{filter}");
            let set = start.source.set.into_iter().filter(|set| !set.starts_with("log")).collect();
            let start = Start { source: ConfigSource { config: None, set }, ..start };
            examine(&start).map(|_| ()).expect_err("files are missing").message
        };
        let message = errors("start");
        assert!(message.starts_with("4 errors: (1) "), "{message}");
        for file in ["ca.pem", "node.pem", "node.key", "none.pem"] {
            assert!(message.contains(file), "{file}: {message}");
        }
        assert_eq!(message, errors("config check"));
    }

    #[test]
    fn a_file_may_leave_the_certificate_to_the_command_line() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("weft.toml");
        let checked = |text: &str| {
            std::fs::write(&file, text).expect("it is written");
            let line = format!("weft config check --config {}", file.display());
            match Cli::try_parse_from(line.split_whitespace()).expect("it parses").command {
                args::Command::Config(Command::Check(start)) => {
                    examine_with(&start, |_, _| true).map(|found| found.certified)
                }
                other => panic!("another command: {other:?}"),
            }
        };
        assert_eq!(checked("[api]\ninsecure = true\nidle_timeout = \"1m\"").expect("it is right"), None);
        let missing = checked("[api.tls]\ncert = \"none.pem\"\nkey = \"none.key\"").expect_err("no such files").message;
        assert!(missing.contains("none.pem") && !missing.contains("/etc/weft"), "{missing}");
        let mut config = Config::default();
        config.tls.cert = "n1.pem".into();
        assert!(!is_left_to_flags(&config, &OsDisk), "a named certificate is checked");
    }
}
