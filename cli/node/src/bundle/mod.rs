//! `weft support-bundle`: collects diagnostics in one archive. Anything that cannot be collected is listed in
//! `missing.txt`.

mod secrets;

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tokio::process::Command;
use weft_cli_base::args::{ConfigSource, SupportBundle};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cli_base::server::Target;
use weft_cli_client::admin_port::{AdminPort, VIEW};
use weft_cli_client::check::{self, machine};
use weft_cli_client::cluster::{member_json, shard_json, status_json};
use weft_node::version_with_commit;

use super::config;

/// Number of bytes that are included from the end of a log file.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Number of lines that are included from the systemd journal.
const JOURNAL_LINES: &str = "20000";

pub async fn run(args: SupportBundle, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(':', "");
    let name = format!("weft-support-{now}");
    let mut bundle = Bundle::new(&name);
    bundle.add("about.txt", Ok(about()));
    bundle.add("config.toml", configuration(&args.source));
    let cluster_id = cluster(&mut bundle, target, &args).await;
    let cluster_id = cluster_id.inspect_err(|failure| bundle.missing("the cluster's status", &failure.message)).ok();
    for listen in args.nodes.admin_listen {
        match AdminPort::open(listen, target, cluster_id).await {
            Ok(port) => node(&mut bundle, &port, listen).await,
            Err(why) => bundle.missing(&format!("nodes/{listen}"), &why),
        }
    }
    if args.log.is_empty() {
        bundle.add("logs/journal.txt", journal().await);
    }
    for (number, path) in args.log.iter().enumerate() {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        bundle.add(&format!("logs/{number}-{file}"), end_of(path));
    }
    let out = args.out.unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let unwritable = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            Failure::failed(format!("{} already exists; choose another path with --out", out.display()))
        }
        _ => Failure::failed(format!("cannot write {}: {error}", out.display())),
    };
    let files = bundle.files.len();
    let missing = bundle.missing.len();
    let mut options = File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(&out).map_err(unwritable)?;
    bundle.write(file).map_err(unwritable)?;
    let shown = out.display().to_string();
    let sentence = match missing {
        0 => format!("wrote {shown} with {}", plural(files, "file")),
        _ => format!("wrote {shown} with {}; {missing} could not be collected, see missing.txt", plural(files, "file")),
    };
    output.print_result(&json!({"file": shown, "files": files, "missing": missing}), sentence)
}

/// The contents of the archive.
struct Bundle {
    directory: String,
    files: Vec<(String, String)>,
    missing: Vec<String>,
}

impl Bundle {
    fn new(directory: &str) -> Bundle {
        Bundle { directory: directory.to_owned(), files: Vec::new(), missing: Vec::new() }
    }

    /// Adds a file with its secrets redacted, or records why it is missing.
    fn add(&mut self, name: &str, content: Result<String, String>) {
        match content {
            Ok(text) => self.files.push((name.to_owned(), secrets::scrub(&text))),
            Err(why) => self.missing(name, &why),
        }
    }

    fn json(&mut self, name: &str, value: &Value) {
        self.add(name, Ok(format!("{value:#}\n")));
    }

    fn missing(&mut self, name: &str, why: &str) {
        self.missing.push(secrets::scrub(&format!("{name}: {why}\n")));
    }

    fn write(mut self, out: impl Write) -> std::io::Result<()> {
        self.files.push(("missing.txt".into(), self.missing.concat()));
        let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_cksum();
            archive.append_data(&mut header, format!("{}/{name}", self.directory), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.flush()
    }
}

/// Adds the cluster's status, members, shards and check results. Returns the cluster's ID.
async fn cluster(bundle: &mut Bundle, target: &Target, args: &SupportBundle) -> Result<u64, Failure> {
    let cluster = target.connect().await?.cluster();
    let status = cluster.status().await?;
    let members = cluster.members().await?;
    bundle.json("cluster/status.json", &status_json(&status));
    bundle.json("cluster/members.json", &Value::from_iter(members.iter().map(member_json)));
    bundle.json("cluster/shards.json", &Value::from_iter(cluster.shards().await?.iter().map(shard_json)));
    let (found, _) = check::collect_findings(&status, &members, &args.nodes.admin_listen, target).await;
    bundle.json("cluster/check.json", &check::json(&found));
    Ok(status.cluster_id)
}

async fn node(bundle: &mut Bundle, port: &AdminPort, listen: SocketAddr) {
    let metrics = port.page("/metrics").await;
    let node = metrics.as_deref().map(machine::name).unwrap_or_else(|_| listen.to_string());
    bundle.add(&format!("nodes/{node}/metrics.txt"), metrics);
    bundle.add(&format!("nodes/{node}/ready.txt"), port.page("/readyz").await);
    bundle.add(&format!("nodes/{node}/view.json"), port.page(VIEW).await);
}

fn about() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    format!("weft {}\n{}{}", version_with_commit(), read("/proc/version"), read("/etc/os-release"))
}

/// Returns the effective configuration, including defaults and without secrets.
fn configuration(source: &ConfigSource) -> Result<String, String> {
    let config = config::load(source, Vec::new()).map_err(|failure| failure.message)?;
    let mut value = toml::Value::try_from(&config).map_err(|error| error.to_string())?;
    secrets::hide(&mut value);
    toml::to_string(&value).map_err(|error| error.to_string())
}

async fn journal() -> Result<String, String> {
    let mut command = Command::new("journalctl");
    command.args(["--unit", "weft", "--no-pager", "--output", "short-iso", "--lines", JOURNAL_LINES]);
    let result = command
        .output()
        .await
        .map_err(|error| format!("cannot run journalctl: {error}; pass a log file with --log"))?;
    match result.status.success() {
        true => Ok(String::from_utf8_lossy(&result.stdout).into_owned()),
        false => Err(format!("journalctl: {}", String::from_utf8_lossy(&result.stderr).trim())),
    }
}

fn end_of(path: &Path) -> Result<String, String> {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
        file.seek(SeekFrom::Start(start))?;
        let mut end = Vec::new();
        file.take(LOG_BYTES_MAX).read_to_end(&mut end)?;
        Ok(String::from_utf8_lossy(&end).into_owned())
    };
    read().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn archive_contains_no_secrets() {
        const TOKEN: &str = "weft_0123456789abcdef_5ec2e7";
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("weft.toml");
        let text = "[telemetry]\notlp_endpoint = \"http://me:5ec2e7@collector:4317\"\n[node]\nzone = \"cellar\"\n";
        std::fs::write(&file, text).expect("it is written");
        let log = directory.path().join("node.log");
        std::fs::write(&log, format!("INFO refused, token={TOKEN}\nINFO ready\n")).expect("it is written");

        let mut bundle = Bundle::new("bundle");
        bundle.add("config.toml", configuration(&ConfigSource { config: Some(file), set: Vec::new() }));
        bundle.add("logs/node.log", end_of(&log));
        bundle.add("nodes/n2/metrics.txt", Err(format!("https://n2/?token={TOKEN} does not answer")));
        let mut archive = Vec::new();
        bundle.write(&mut archive).expect("writing to memory succeeds");

        let mut names = Vec::new();
        let mut all = String::new();
        for entry in tar::Archive::new(GzDecoder::new(&*archive)).entries().expect("an archive") {
            let mut entry = entry.expect("a complete entry");
            names.push(entry.path().expect("a name").display().to_string());
            entry.read_to_string(&mut all).expect("text");
        }
        assert_eq!(names, ["bundle/config.toml", "bundle/logs/node.log", "bundle/missing.txt"]);
        assert!(!all.contains("5ec2e7"), "{all}");
        assert!(
            all.contains("zone = \"cellar\"") && all.contains("INFO ready") && all.contains("n2/metrics.txt"),
            "{all}"
        );
    }
}
