//! `weft config`, and the sources of a configuration.

use std::path::Path;
use std::sync::Arc;

use serde_json::json;

use super::args::{Config as Command, ConfigSource, Start};
use super::failure::Failure;
use super::input::read_text;
use super::output::{Output, plural};
use weft_host::descriptors::raise_limit;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Disk, Host};
use weft_node::config::{Config, Shares, Sources};
use weft_tls::TlsConfig;

const DAY_MS: i64 = 86_400_000;
/// What is said of a configuration without the node's own certificate.
const LEFT_TO_FLAGS: &str = "the configuration is valid, but the node certificate was not checked because tls.ca, \
                             tls.cert and tls.key are not set; pass --ca-cert, --cert and --key to check it";

pub(crate) fn run(command: Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Check(start) => {
            let Examined { config, shares, certified } = look(&start, is_left_to_flags)?;
            warn_of_deprecated_keys(&config);
            let expired = config.tls_expired(&Production::new(Arc::new(OsDisk)));
            if !expired.is_empty() {
                return Err(all(&expired));
            }
            let (name, until_ms) = certified.clone().unzip();
            let object = json!({
                "ok": true, "name": name, "certificate_until_ms": until_ms, "descriptors": shares.limit,
                "api_connections_max": shares.api, "calls_connections_total_max": shares.calls,
            });
            let cut = shares.cut(&config).map_or_else(String::new, |cut| format!("; {cut}"));
            let sentence = match certified {
                Some((name, until_ms)) => {
                    let days = (until_ms - Production::new(Arc::new(OsDisk)).wall().0) / DAY_MS;
                    format!("the configuration of {name} is valid; its certificate expires in {}", plural(days, "day"))
                }
                None => LEFT_TO_FLAGS.to_owned(),
            };
            output.say(&object, format_args!("{sentence}{cut}"))
        }
        Command::Show(source) => {
            let config = load(&source, Vec::new())?;
            warn_of_deprecated_keys(&config);
            let unprintable =
                |error: &dyn std::error::Error| Failure::failed(format!("cannot print the configuration: {error}"));
            if output.json {
                return output.line(to_json(&config).map_err(|error| unprintable(&error))?);
            }
            let text = toml::to_string(&config).map_err(|error| unprintable(&error))?;
            output.document(text.trim_end())
        }
    }
}

/// The configuration as JSON. Each renamed key also appears under its old name, for scripts that read it.
fn to_json(config: &Config) -> serde_json::Result<serde_json::Value> {
    /// The section and the stem of each key that was renamed from `STEM_patience` to `STEM_timeout`.
    const RENAMED: [(&str, &str); 8] = [
        ("admin", "close"),
        ("admin", "headers"),
        ("events", "open"),
        ("events", "publish"),
        ("forward", "attempt"),
        ("forward", "publish"),
        ("node", "stop"),
        ("shards", "queue"),
    ];
    let mut json = serde_json::to_value(config)?;
    for (section, stem) in RENAMED {
        json[section][format!("{stem}_patience")] = json[section][format!("{stem}_timeout")].clone();
    }
    Ok(json)
}

fn warn_of_deprecated_keys(config: &Config) {
    for warning in &config.deprecations {
        eprintln!("weft: warning: {warning}");
    }
}

/// What `weft start` begins with.
pub(super) struct Examined {
    pub(super) config: Config,
    /// What it gets of the process's descriptors.
    pub(super) shares: Shares,
    /// The node's name, and when its certificate ends; `None`: the files are left to flags.
    certified: Option<(String, i64)>,
}

/// Reads the configuration and all that it names, for `weft start` and `weft config check` alike: what one refuses the
/// other does. What only the moment decides, a port or a folder in use, is left to the start.
pub(super) fn examine(start: &Start) -> Result<Examined, Failure> {
    look(start, |_, _| false)
}

/// Whether nothing names the node's certificate, and there is none where it is looked for then: the file of a configuration may leave
/// it to the command line.
fn is_left_to_flags(config: &Config, disk: &dyn Disk) -> bool {
    let usual = TlsConfig::default();
    config.tls == usual && ![&usual.ca, &usual.cert, &usual.key].iter().any(|file| disk.exists(file))
}

/// `is_bare`: whether the node's certificate is not to be looked at.
fn look(start: &Start, is_bare: fn(&Config, &dyn Disk) -> bool) -> Result<Examined, Failure> {
    let sources = sources(&start.source, super::start::flags(start))?;
    let config = weft_node::config::load_or_faults(&sources).map_err(|faults| all(&faults))?;
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let mut faults = Vec::new();
    let shares = Shares::of(&config, raise_limit()).map_err(|fault| faults.push(fault.to_string())).ok();
    let certified = match is_bare(&config, &*host.disk()) {
        true => None,
        false => certified(&config, &*host).map_err(|found| faults.extend(found)).ok(),
    };
    faults.extend(check_tilde(&config).err());
    faults.extend(weft_node::unusable_files(&config, &host));
    match shares {
        Some(shares) if faults.is_empty() => Ok(Examined { config, shares, certified }),
        _ => Err(all(&faults)),
    }
}

/// The node's name and when its certificate ends; or all that keeps its files from being used.
fn certified(config: &Config, host: &dyn Host) -> Result<(String, i64), Vec<String>> {
    let tls = &config.tls;
    let disk = host.disk();
    let unreadable = weft_tls::unreadable(&*disk, tls);
    if !unreadable.is_empty() {
        return Err(unreadable.iter().map(ToString::to_string).collect());
    }
    let credentials = weft_tls::load(&*disk, tls).map_err(|error| vec![error.to_string()])?;
    let until = weft_tls::check(&credentials, &tls.cert, host.wall()).map_err(|error| vec![error.to_string()])?;
    let name = weft_node::node_name(config, &credentials.name).map_err(|error| vec![error.to_string()])?;
    Ok((name, until.0))
}

/// All faults on one line.
fn all(faults: &[impl std::fmt::Display]) -> Failure {
    match faults {
        [only] => Failure::invalid(only.to_string()),
        _ => {
            let numbered = faults.iter().enumerate().map(|(index, fault)| format!("({}) {fault}", index + 1));
            let numbered: Vec<String> = numbered.collect();
            Failure::invalid(format!("{} errors: {}", faults.len(), numbered.join("; ")))
        }
    }
}

/// Reads file, variables and flags. `flags`: name as typed, key, text.
pub(super) fn load(source: &ConfigSource, flags: Vec<(String, String, String)>) -> Result<Config, Failure> {
    Ok(weft_node::config::load(&sources(source, flags)?)?)
}

fn sources(source: &ConfigSource, mut flags: Vec<(String, String, String)>) -> Result<Sources, Failure> {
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

    use super::*;
    use crate::{Cli, args};

    #[test]
    fn json_keeps_the_old_names_of_renamed_keys() {
        let mut config = Config::default();
        config.node.stop_timeout = std::time::Duration::from_secs(7);
        let json = to_json(&config).expect("it serializes");
        assert_eq!([&json["node"]["stop_patience"], &json["node"]["stop_timeout"]], ["7s", "7s"]);
        let sections = json.as_object().expect("an object").values().filter_map(serde_json::Value::as_object);
        let old_keys = sections.flatten().filter(|(key, value)| key.ends_with("_patience") && value.is_string());
        assert_eq!(old_keys.count(), 8);
    }

    #[test]
    fn start_and_check_tell_all_faults_alike() {
        let line = "--config none.toml --listen [::1]:7400 --set log.filter=a=loud";
        let faults = |command: &str| {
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
        let told = faults("start");
        assert!(told.starts_with("4 errors: (1) "), "{told}");
        for file in ["ca.pem", "node.pem", "node.key", "none.pem"] {
            assert!(told.contains(file), "{file}: {told}");
        }
        assert_eq!(told, faults("config check"));
    }

    #[test]
    fn a_file_may_leave_the_certificate_to_the_command_line() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("weft.toml");
        let checked = |text: &str| {
            std::fs::write(&file, text).expect("it is written");
            let line = format!("weft config check --config {}", file.display());
            match Cli::try_parse_from(line.split_whitespace()).expect("it parses").command {
                args::Command::Config(Command::Check(start)) => look(&start, |_, _| true).map(|found| found.certified),
                other => panic!("another command: {other:?}"),
            }
        };
        assert_eq!(checked("[api]\ninsecure = true\nidle_timeout = \"1m\"").expect("it is right"), None);
        let missing = checked("[api.tls]\ncert = \"none.pem\"\nkey = \"none.key\"").expect_err("no such files").message;
        assert!(missing.contains("none.pem") && !missing.contains("/etc/weft"), "{missing}");
        let mut config = Config::default();
        config.tls.cert = "n1.pem".into();
        assert!(!is_left_to_flags(&config, &OsDisk), "what is named is looked at");
    }
}
