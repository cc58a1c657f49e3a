//! Tests that the commands and settings in `deploy/` and in the manual are valid for this CLI and configuration.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Parser;
use serde_yaml_ng::Value;
use weft_cli_base::args::{Ca, Cli, Command};
use weft_node::config::{Config, DescriptorShares, Sources, load_collecting_errors};

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn command(words: &[&str]) -> Command {
    let parsed = Cli::try_parse_from(words);
    parsed.unwrap_or_else(|error| panic!("{words:?}: {error}")).command
}

#[test]
fn systemd_unit_starts_node_with_sufficient_limits() {
    let text = file("weft.service");
    let mut section = "";
    let mut settings = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(name) => section = name,
            None => {
                let (key, value) = line.split_once('=').unwrap_or_else(|| panic!("{line} is not a setting"));
                settings.push((section, key, value));
            }
        }
    }
    let value = |section: &str, key: &str| {
        let found = settings.iter().find(|setting| (setting.0, setting.1) == (section, key));
        found.unwrap_or_else(|| panic!("{key} in [{section}]")).2
    };
    let number = |key: &str| value("Service", key).parse::<u64>().unwrap_or_else(|error| panic!("{key}: {error}"));
    let words: Vec<&str> = value("Service", "ExecStart").split(' ').collect();
    let Command::Start(start) = command(&words) else { panic!("{words:?} does not start a node") };
    assert_eq!(start.source.config.as_deref(), Some(Path::new("/etc/weft/weft.toml")));
    assert_eq!(value("Service", "Type"), "notify");

    let config = Config::default();
    assert_eq!(config.node.dir, Path::new("/var/lib").join(value("Service", "StateDirectory")));
    assert!(
        number("TimeoutStopSec") > 2 * config.node.stop_timeout.as_secs(),
        "a graceful shutdown must have time to finish"
    );
    let shares = DescriptorShares::of(&config, number("LimitNOFILE")).expect("descriptors are enough");
    assert_eq!(shares.describe_reductions(&config), None, "LimitNOFILE covers the default connection limits");
}

/// The strings of a list.
fn strings(value: &Value) -> Vec<&str> {
    let list = value.as_sequence().unwrap_or_else(|| panic!("{value:?} is not a list"));
    list.iter().map(|item| item.as_str().expect("a string")).collect()
}

#[test]
fn compose_services_form_a_cluster() {
    let mut compose: Value = serde_yaml_ng::from_str(&file("compose.yaml")).expect("YAML");
    compose.apply_merge().expect("merges that fit");
    let services = compose["services"].as_mapping().expect("services");
    let volumes: BTreeSet<&str> =
        compose["volumes"].as_mapping().expect("volumes").keys().filter_map(Value::as_str).collect();
    let nodes: BTreeSet<&str> =
        services.keys().filter_map(Value::as_str).filter(|name| *name != "certificates").collect();
    assert_eq!(nodes.len(), 3);

    let issue = strings(&services["certificates"]["command"]);
    let Command::Ca(Ca::Ensure { names, .. }) = command(&[&["weft"], &*issue].concat()) else { panic!("{issue:?}") };
    assert_eq!(names.iter().map(String::as_str).collect::<BTreeSet<_>>(), nodes);

    for name in &nodes {
        let service = &services[*name];
        let variables = service["environment"].as_mapping().expect("variables");
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let variables = variables.iter().map(|(name, value)| (text(name), text(value))).collect();
        let sources = Sources { variables, ..Sources::default() };
        let config = load_collecting_errors(&sources).unwrap_or_else(|faults| panic!("{name}: {faults:?}"));
        let seeds = nodes.iter().map(|node| format!("{node}:{}", config.node.peer_listen.port()));
        assert_eq!(config.node.seeds, seeds.collect::<Vec<_>>());
        assert_eq!(config.raft.bootstrap_expect, 3);
        assert_eq!(config.unprotected_port_errors(), Vec::<String>::new(), "it starts");
        assert_eq!(config.tls.cert, Path::new("/etc/weft").join(format!("{name}.pem")));
        assert_eq!(service["hostname"].as_str(), Some(*name));

        let probe = strings(&service["healthcheck"]["test"]);
        assert!(probe[0] == "CMD" && matches!(command(&probe[1..]), Command::Health(_)), "{probe:?}");
        let published = strings(&service["ports"]);
        assert!(published[0].ends_with(&format!(":{}", config.node.listen.port())), "{published:?}");
        let kafka_port = config.kafka.ports()[0].address.port();
        assert_eq!(published[1], format!("{}:{kafka_port}", config.kafka.advertise));
        let mounts = strings(&service["volumes"]);
        assert!(mounts.contains(&&*format!("{name}:{}", config.node.dir.display())), "{mounts:?}");
        assert!(mounts.iter().all(|mount| volumes.contains(mount.split(':').next().unwrap_or_default())), "{mounts:?}");
    }
}

#[test]
fn image_starts_node_and_exposes_its_ports() {
    let text = file("Dockerfile");
    let line = |word: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(word));
        line.unwrap_or_else(|| panic!("{word} in the Dockerfile")).trim()
    };
    let list = |word: &str| serde_json::from_str::<Vec<String>>(line(word)).expect("a list of strings");
    let words = [list("ENTRYPOINT"), list("CMD")].concat();
    assert!(matches!(command(&words.iter().map(String::as_str).collect::<Vec<_>>()), Command::Start(_)), "{words:?}");
    let node = Config::default().node;
    let clients = node.listen.port();
    let peers = node.peer_listen.port();
    let admin = node.admin_listen.port();
    assert_eq!(line("EXPOSE"), format!("{clients}/tcp {peers}/tcp {peers}/udp {admin}/tcp"));
    assert_eq!(line("VOLUME"), node.dir.to_str().expect("a plain path"));
}

/// Returns the user documentation: the manual, the README, and the pages of the examples.
fn manuals() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut directories = vec![root.join("docs"), root.join("examples")];
    let mut pages = vec![root.join("README.md")];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display())) {
            let path = entry.expect("a readable directory").path();
            let is_page = path.extension().is_some_and(|it| it == "md");
            // Skip the documentation of packages that the examples have installed.
            let is_third_party = path.file_name().is_some_and(|name| name == "node_modules" || name == "target");
            if path.is_dir() && !is_third_party {
                directories.push(path);
            } else if is_page {
                pages.push(path);
            }
        }
    }
    let read = |path: PathBuf| (path.clone(), std::fs::read_to_string(path).expect("a page is text"));
    pages.into_iter().map(read).collect()
}

/// Splits a page into the lines of its fenced shell blocks, and its text outside all fenced blocks.
fn split_page(page: &str) -> (Vec<String>, String) {
    let mut lines = Vec::new();
    let mut prose = String::new();
    let mut language = None;
    // A trailing backslash continues the line.
    for line in page.replace("\\\n", " ").lines() {
        match (line.strip_prefix("```"), language) {
            (Some(opened), None) => language = Some(["", "sh", "console"].contains(&opened)),
            (Some(_), Some(_)) => language = None,
            (None, Some(true)) => lines.push(line.to_owned()),
            (None, Some(false)) => {}
            (None, None) => prose = prose + line + "\n",
        }
    }
    (lines, prose)
}

/// Returns the arguments of a shell line that runs `weft`, directly or in a pod. A placeholder in capitals, such as
/// NODE, is replaced by a value.
pub(super) fn weft_arguments(line: &str) -> Option<Vec<String>> {
    let line = line.strip_prefix("$ ").unwrap_or(line);
    let arguments = line.strip_prefix("weft ").or_else(|| Some(line.split_once(" -- weft ")?.1))?;
    let words = shlex::split(arguments).unwrap_or_else(|| panic!("a quote is open: {line}"));
    let words = words.into_iter().take_while(|word| !["|", ">", "&", "&&", ";"].contains(&word.as_str()));
    let is_value = |word: &str| word.len() > 1 && word.bytes().all(|letter| letter.is_ascii_uppercase());
    Some(words.map(|word| if is_value(&word) { "7".to_owned() } else { word }).collect())
}

#[test]
fn commands_in_manual_parse() {
    let manuals = manuals();
    assert!(manuals.iter().any(|(page, _)| page.ends_with("docs/reference/cli.md")), "subdirectories are included");
    let mut count = 0;
    let mut invalid = Vec::new();
    for (page, text) in manuals {
        for words in split_page(&text).0.iter().filter_map(|line| weft_arguments(line)) {
            let words: Vec<&str> = std::iter::once("weft").chain(words.iter().map(String::as_str)).collect();
            // `--help` is reported as an error that is printed to stdout.
            if let Some(error) = Cli::try_parse_from(&words).err().filter(clap::Error::use_stderr) {
                invalid.push(format!("{}: {words:?}: {error}", page.display()));
            }
            count += 1;
        }
        for list in text.lines().filter_map(|line| line.trim().strip_prefix("args: [")?.strip_suffix(']')) {
            command(&[&["weft"], &*list.split(", ").collect::<Vec<_>>()].concat());
        }
        for started in text.lines().filter_map(|line| line.strip_prefix("ExecStart=/usr/bin/")) {
            command(&started.split(' ').collect::<Vec<_>>());
        }
    }
    assert!(invalid.is_empty(), "{}", invalid.join("\n"));
    assert!(count > 70, "{count} commands");
}

/// Returns the first subcommand or flag in `line` that does not exist. A command mentioned in prose may omit its
/// arguments.
fn missing(line: &str) -> Option<&str> {
    let mut command = super::command();
    command.build();
    let mut is_named = false;
    for word in line.split_whitespace() {
        if let Some(flag) = word.strip_prefix("--") {
            is_named = true;
            let name = flag.split('=').next().unwrap_or(flag);
            let is_it = |argument: &clap::Arg| {
                let aliases = argument.get_visible_aliases().unwrap_or_default();
                argument.get_long() == Some(name) || aliases.contains(&name)
            };
            if !command.get_arguments().any(is_it) {
                return Some(word);
            }
        } else if command.has_subcommands() && !is_named {
            let Some(found) = command.find_subcommand(word).cloned() else { return Some(word) };
            command = found;
        }
    }
    None
}

#[test]
fn commands_mentioned_in_prose_exist() {
    assert_eq!(missing("topic create NAME --partitions 8 --namespace blue"), None);
    assert_eq!(missing("topic make orders"), Some("make"));
    assert_eq!(missing("topic create --parts 8"), Some("--parts"));
    let mut invalid = Vec::new();
    for (page, text) in manuals() {
        let prose = split_page(&text).1;
        let named = prose.split('`').skip(1).step_by(2).filter_map(|code| code.strip_prefix("weft "));
        for line in named {
            invalid.extend(missing(line).map(|word| format!("{}: `weft {line}`: unknown {word}", page.display())));
        }
    }
    assert!(invalid.is_empty(), "{}", invalid.join("\n"));
}
