//! `weft shard`.

use std::io;
use std::path::Path;

use weft_cli_base::args::Shard as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_host::Disk;
use weft_host::disk::OsDisk;
use weft_storage::{DumpReport, dump};

pub fn run(command: Command, output: &mut Output) -> Result<(), Failure> {
    let Command::Dump { dir } = command;
    // Lock the directory: files that a running node is writing would look corrupt.
    let _lock = lock_data_dir(&dir)?;
    let report = dump(&OsDisk, &dir)?;
    if output.json {
        let object = serde_json::to_value(&report);
        return output.line(object.map_err(|error| Failure::failed(format!("cannot print the report: {error}")))?);
    }
    print(&report, output)
}

/// Locks a data directory so that no node can start on it. Returns `None` if there is no lock file or it cannot be
/// opened.
///
/// # Errors
/// Fails if a running node holds the lock.
pub(super) fn lock_data_dir(dir: &Path) -> Result<Option<Box<dyn Send + Sync>>, Failure> {
    let path = dir.join("LOCK");
    if !OsDisk.exists(&path) {
        return Ok(None);
    }
    match OsDisk.lock(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(Failure::failed(format!(
            "data directory {} is in use by a running node; stop the node first, or use a copy of the \
             directory",
            dir.display()
        ))),
        // No node can run on a read-only copy, so it needs no lock.
        Err(_) => Ok(None),
    }
}

fn print(report: &DumpReport, output: &mut Output) -> Result<(), Failure> {
    let cluster = report.cluster.as_deref().unwrap_or("none yet");
    output.line(format_args!(
        "node {}, cluster {cluster}, opened {}",
        report.node,
        plural(report.generation, "time")
    ))?;
    let (first, last) = report.journal_frames;
    output.line(format_args!(
        "journal: frames {first} to {last} in {} ({} in total), {} torn; manifest {}",
        plural(report.journal_files, "file"),
        bytesize::ByteSize(report.journal_bytes),
        report.journal_torn,
        report.manifest,
    ))?;
    output.line("")?;
    let known = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    let rows = report.groups.iter().map(|group| {
        vec![
            group.shard.map_or_else(|| "registry".to_owned(), |shard| format!("shard {shard}")),
            group.replica.to_string(),
            group.vote_term.map_or_else(|| "-".to_owned(), |term| term.to_string()),
            known(&group.committed),
            known(&group.checkpoint),
            group.log_first.map_or_else(|| "-".to_owned(), |index| index.to_string()),
            known(&group.log_last),
            known(&group.fenced),
        ]
    });
    let columns = ["group", "replica", "term", "committed", "checkpoint", "log from", "log to", "fenced"];
    output.table(&columns, rows.collect())?;
    output.line("")?;
    let partitions = report.groups.iter().flat_map(|group| &group.partitions);
    let rows = partitions.map(|partition| {
        vec![
            partition.topic.to_string(),
            partition.partition.to_string(),
            partition.start.to_string(),
            partition.end.to_string(),
            partition.segments.to_string(),
            bytesize::ByteSize(partition.bytes).to_string(),
            partition.damage.join("; "),
        ]
    });
    output.table(&["topic", "partition", "start", "end", "segments", "size", "damage"], rows.collect())?;
    for problem in &report.problems {
        output.line(format_args!("problem: {problem}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_data_dir_of_running_node() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(lock_data_dir(dir.path()).is_ok_and(|lock| lock.is_none()), "there is no lock file to lock");
        let node = OsDisk.lock(&dir.path().join("LOCK")).expect("lock");
        let refused = lock_data_dir(dir.path()).err().expect("the directory is locked");
        assert!(refused.message.contains("is in use by a running node"), "{}", refused.message);
        drop(node);
        assert!(lock_data_dir(dir.path()).is_ok_and(|lock| lock.is_some()));
    }
}
