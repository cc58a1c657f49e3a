//! `weft cluster scrub`.

use std::time::Duration;

use bytesize::ByteSize;
use serde_json::{Value, json};
use tokio::time::Instant;
use weft_cli_base::args::Scrub;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_sdk::{Cluster, NodeScrub, ScrubPass};

use super::scaling::progress_bar;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The command stops waiting for nodes that have not responded for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub(super) async fn run(command: Scrub, cluster: &Cluster, output: &mut Output) -> Result<(), Failure> {
    let (node, rate, wait) = match command {
        Scrub::Status { node } => return print(&cluster.scrubs(node.as_deref()).await?, output),
        Scrub::Start { node, rate, wait } => (node, rate, wait),
    };
    let mut scrubs = cluster.start_scrub(node.as_deref(), rate.unwrap_or(0)).await?;
    if wait {
        wait_until_finished(cluster, node.as_deref(), &mut scrubs, output.json).await?;
    }
    for scrub in &mut scrubs {
        scrub.periodic = None;
    }
    print(&scrubs, output)?;

    let failures: Vec<String> = scrubs.iter().filter_map(failure).collect();
    if failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("; "))) }
}

fn is_running(scrub: &NodeScrub) -> bool {
    scrub.requested.is_some_and(|pass| pass.finished_ms == 0)
}

/// Updates `scrubs` until none is running.
async fn wait_until_finished(
    cluster: &Cluster,
    node: Option<&str>,
    scrubs: &mut [NodeScrub],
    json: bool,
) -> Result<(), Failure> {
    let bar = progress_bar(json);
    let mut responded_at = vec![Instant::now(); scrubs.len()];
    while scrubs.iter().any(is_running) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let latest = cluster.scrubs(node).await?;
        for (scrub, responded_at) in scrubs.iter_mut().zip(&mut responded_at).filter(|(scrub, _)| is_running(scrub)) {
            match latest.iter().find(|it| it.node == scrub.node) {
                Some(new) if new.error.is_empty() => {
                    *scrub = new.clone();
                    *responded_at = Instant::now();
                }
                Some(_) if responded_at.elapsed() < SILENCE_MAX => {}
                Some(new) => *scrub = new.clone(),
                None => scrub.requested = None,
            }
        }

        let passes = || scrubs.iter().filter_map(|scrub| scrub.requested);
        bar.set_length(passes().map(|pass| pass.bytes_total >> 20).sum());
        bar.set_position(passes().map(|pass| pass.bytes_done >> 20).sum());
        bar.set_message("MiB verified");
    }
    bar.finish_and_clear();
    Ok(())
}

/// Describes why a node's requested scrub does not show that its data is intact.
fn failure(scrub: &NodeScrub) -> Option<String> {
    let node = &scrub.node;
    if !scrub.error.is_empty() {
        return Some(format!("cannot scrub {node}: {}", scrub.error));
    }
    let Some(pass) = scrub.requested else {
        return Some(format!("{node} was restarted or removed before its scrub had finished"));
    };
    if pass.damaged_files > 0 {
        let found = plural(pass.damaged_files, "damaged file");
        return Some(format!("{node} found {found}; its log names them, and `weft cluster status` shows the repair"));
    }
    (pass.unverified_files > 0)
        .then(|| format!("{node} could not verify {}; see its log", plural(pass.unverified_files, "file")))
}

fn print(scrubs: &[NodeScrub], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(scrubs.iter().map(scrub_json)));
    }
    let columns = ["node", "scrub", "started", "state", "verified", "damage found", "damaged now"];
    output.table(&columns, scrubs.iter().flat_map(rows).collect())
}

fn scrub_json(scrub: &NodeScrub) -> Value {
    json!({
        "node": scrub.node, "error": scrub.error, "damaged_segments": scrub.damaged_segments,
        "requested": scrub.requested.map(pass_json), "periodic": scrub.periodic.map(pass_json),
    })
}

fn pass_json(pass: ScrubPass) -> Value {
    json!({
        "running": pass.finished_ms == 0, "started_ms": pass.started_ms, "finished_ms": pass.finished_ms,
        "bytes_per_second": pass.bytes_per_second, "bytes_done": pass.bytes_done, "bytes_total": pass.bytes_total,
        "damaged_files": pass.damaged_files, "unverified_files": pass.unverified_files,
    })
}

fn rows(scrub: &NodeScrub) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (kind, pass) in [("requested", scrub.requested), ("periodic", scrub.periodic)] {
        let Some(pass) = pass else { continue };
        let state = match (pass.finished_ms, pass.unverified_files) {
            (0, _) => format!("running at {}/s", ByteSize(pass.bytes_per_second)),
            (_, 0) => "finished".to_owned(),
            (_, files) => format!("finished without {}", plural(files, "file")),
        };
        rows.push(vec![
            scrub.node.clone(),
            kind.to_owned(),
            format_time(pass.started_ms),
            state,
            format!("{} of {}", ByteSize(pass.bytes_done), ByteSize(pass.bytes_total)),
            plural(pass.damaged_files, "file"),
            plural(scrub.damaged_segments, "segment"),
        ]);
    }
    if rows.is_empty() {
        let state = if scrub.error.is_empty() { "not started" } else { &scrub.error };
        rows.push([&scrub.node, "-", "-", state, "-", "-", "-"].map(str::to_owned).into());
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_scrub_without_findings_succeeds() {
        let finished = ScrubPass { finished_ms: 1, ..ScrubPass::default() };
        for (error, requested, expected) in [
            ("", Some(finished), None),
            ("", Some(ScrubPass { damaged_files: 2, ..finished }), Some("n1 found 2 damaged files")),
            ("", Some(ScrubPass { unverified_files: 1, ..finished }), Some("n1 could not verify 1 file")),
            ("", None, Some("n1 was restarted")),
            ("no link", None, Some("cannot scrub n1: no link")),
        ] {
            let scrub = NodeScrub { node: "n1".into(), error: error.into(), requested, ..NodeScrub::default() };
            let found = failure(&scrub);
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{scrub:?}");
        }
    }
}
