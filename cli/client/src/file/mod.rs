//! `weft file`. It uses the HTTP API, like any other client of files.

mod download;
mod nodes;
mod upload;

use std::collections::BTreeMap;
use std::io::IsTerminal;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use weft_cli_base::args::File as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_cli_base::server::Target;
use weft_sdk::StartAt;

use self::nodes::FailoverClient;

/// The filter for the events that announce a stored file.
const FILES: &str = "type = dev.weft.file";

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Upload(upload) => upload::run(upload, target, output).await,
        Command::Download { id, out } => download::run(&id, out.as_deref(), target, output).await,
        Command::List { topic } => list(&topic, target, output).await,
        Command::Describe { id } => describe(&FailoverClient::of(target).await?.describe(&id).await?, output),
    }
}

/// Lists a topic's files by reading the events that announce them.
async fn list(topic: &str, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).filter(FILES).until_end().observe().await?;
    // A file's event may be stored twice, so deduplicate by ID.
    let mut files = BTreeMap::new();
    while let Some(observed) = observer.next().await? {
        let event = observed.event()?;
        // Any publisher can send events of this type, so skip malformed ones.
        let Ok(mut file) = serde_json::from_slice::<Value>(&event.data) else { continue };
        let Some(id) = file["id"].as_str().map(str::to_owned) else { continue };
        file["time_ms"] = json!(event.time_ms);
        files.entry(id).or_insert(file);
    }
    let mut files: Vec<Value> = files.into_values().collect();
    files.sort_by_key(|file| file["time_ms"].as_i64());
    if output.json {
        return output.line(Value::from(files));
    }
    let row = |file: &Value| {
        let size = size(file["size"].as_u64().unwrap_or_default());
        let when = format_time(file["time_ms"].as_i64().unwrap_or_default());
        vec![text(file, "id"), text(file, "name"), size, text(file, "media_type"), when]
    };
    output.table(&["id", "name", "size", "type", "uploaded"], files.iter().map(row).collect())
}

/// Prints the state of an upload, as returned by a node.
fn describe(shown: &Value, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(shown);
    }
    let id = text(shown, "id");
    let file = &shown["file"];
    if file.is_null() {
        let at = shown["offset"].as_u64().unwrap_or_default();
        let all = shown["length"].as_u64();
        let all = all.map_or_else(String::new, |all| format!(" of {}", size(all)));
        return output.line(format_args!("upload {id} is not complete: {}{all} stored", size(at)));
    }
    let bytes = file["size"].as_u64().unwrap_or_default();
    output.line(format_args!(
        "{}: {}, {} ({})",
        text(file, "name"),
        text(file, "media_type"),
        size(bytes),
        plural(bytes, "byte")
    ))?;
    output.line(format_args!("id {}, sha256 {}", text(file, "id"), text(file, "sha256")))
}

/// Returns a string member of a JSON object, or an empty string.
fn text(object: &Value, name: &str) -> String {
    object[name].as_str().unwrap_or_default().to_owned()
}

pub(super) fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}

/// Returns a progress bar on stderr, which is hidden with `--json` or without a terminal. `size` is the total number of
/// bytes, if known.
pub(super) fn progress(json: bool, size: Option<u64>) -> ProgressBar {
    if json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (progress, template) = match size {
        Some(size) => (ProgressBar::new(size), "{bar:40} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left"),
        None => (ProgressBar::new_spinner(), "{spinner} {bytes}  {bytes_per_sec}  {elapsed}"),
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        progress.set_style(style);
    }
    progress
}
