//! `weft why`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cli_base::template;
use weft_cluster_control::decisions::subject;
use weft_sdk::Decisions;

/// Prints the recorded decisions about a subject. `about` is one word or two, such as `shard 3`.
pub async fn run(
    about: &[String],
    since: Option<Duration>,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let since_ms = since.map_or(0, |since| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(i64::MAX)
    });
    let found = target.connect().await?.cluster().decisions(&about.join(":"), since_ms).await?;
    if output.json { output.line(decisions_json(&found)) } else { print_decisions(&found, output) }
}

fn decisions_json(found: &Decisions) -> Value {
    let decisions = found.decisions.iter().map(|it| {
        json!({
            "at_ms": it.at_ms, "node": it.node, "text": it.text, "shards": it.shards, "registry": it.registry,
            "epoch": it.epoch, "service": it.service, "method": it.method, "trace": it.trace,
        })
    });
    json!({"now": found.now, "decisions": Value::from_iter(decisions), "silent": found.silent})
}

fn print_decisions(found: &Decisions, output: &mut Output) -> Result<(), Failure> {
    for sentence in &found.now {
        output.line(sentence)?;
    }
    if !found.now.is_empty() {
        output.line("")?;
    }
    let width = found.decisions.iter().map(|decision| decision.node.len()).max().unwrap_or(0);
    for decision in &found.decisions {
        let time = template::time(decision.at_ms);
        let node = &decision.node;
        output.line(format_args!("{time}  {node:<width$}  {}{}", decision.text, subject(decision)))?;
    }
    if found.decisions.is_empty() {
        output.line(
            "no decisions are recorded; nodes keep only recent decisions, until they restart, and \
             record only a sample of calls",
        )?;
    }
    if !found.silent.is_empty() {
        let silent = found.silent.join(", ");
        output.line(format_args!("no response from {silent}; decisions recorded only there are missing"))?;
    }
    Ok(())
}
