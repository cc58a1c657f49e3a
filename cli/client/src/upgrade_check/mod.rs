//! `weft cluster upgrade check`: names what an upgrade to this release would cut off or expose. It only reads, with the API of the
//! last release.
//!
//! To cover another upgrade step, add a [`Rule`] to a table in [`rules`], and a case to its tests.

mod node_config;
mod rules;
mod state;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cli_base::server::Target;
use weft_common::FEATURE_LEVEL;
use weft_sdk::Client;

pub use node_config::{NodeConfig, NodeSettings};
pub use rules::CHANGED_DEFAULTS;
use rules::Rule;
use state::{ClusterState, Unread};

/// The number of objects that text output lists for one rule.
const OBJECTS_SHOWN_MAX: usize = 20;

/// What a rule has established.
#[derive(Debug, PartialEq)]
enum Verdict {
    /// The step applies to these objects.
    Found(Vec<String>),
    /// The rule needs something that could not be read.
    Skipped(Unread),
    /// The step concerns something that no cluster records.
    Manual,
}

/// An upgrade step that needs the operator's attention.
struct Item {
    rule: &'static Rule,
    verdict: Verdict,
}

pub(crate) async fn run(
    client: &Client,
    config: Option<NodeConfig>,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    let status = client.cluster().status().await?;
    if status.feature_level >= FEATURE_LEVEL {
        let level = status.feature_level;
        return output
            .print_result(&json!([]), format_args!("the upgrade to feature level {level} is already finalized"));
    }

    let state = Box::pin(ClusterState::read(client, target, status, config)).await?;
    let items = evaluate(&state);
    if output.json {
        output.line(Value::from_iter(items.iter().map(Item::json)))?;
    } else {
        for line in items.iter().flat_map(Item::lines) {
            output.line(line)?;
        }
    }
    output.flush()?;
    conclude(&items)?;
    if !output.json {
        output.line("found nothing in the cluster or the configuration; the manual items were not checked")?;
    }
    Ok(())
}

/// Applies all rules. Findings come first.
fn evaluate(state: &ClusterState) -> Vec<Item> {
    let mut items = Vec::new();
    for rule in rules::all() {
        let verdict = match rule.find.map(|find| find(state)) {
            Some(Ok(objects)) if objects.is_empty() => continue,
            Some(Ok(objects)) => Verdict::Found(objects),
            Some(Err(reason)) => Verdict::Skipped(reason),
            None => Verdict::Manual,
        };
        items.push(Item { rule, verdict });
    }
    items.sort_by_key(|item| (item.verdict == Verdict::Manual, matches!(item.verdict, Verdict::Skipped(_))));
    items
}

/// Fails if a rule has found something or was skipped.
fn conclude(items: &[Item]) -> Result<(), Failure> {
    let found = items.iter().filter(|item| matches!(item.verdict, Verdict::Found(_))).count();
    let skipped = items.iter().filter(|item| matches!(item.verdict, Verdict::Skipped(_))).count();
    let affected = format!("this cluster is affected by {}", plural(found, "upgrade step"));
    let incomplete = format!("{} could not be checked", plural(skipped, "upgrade step"));
    match (found, skipped) {
        (0, 0) => Ok(()),
        (0, _) => Err(Failure::incomplete(incomplete)),
        (_, 0) => Err(Failure::failed(affected)),
        _ => Err(Failure::failed(format!("{affected}, and {incomplete}"))),
    }
}

impl Item {
    fn word(&self) -> &'static str {
        match self.verdict {
            Verdict::Found(_) => "found",
            Verdict::Skipped(_) => "skipped",
            Verdict::Manual => "manual",
        }
    }

    fn json(&self) -> Value {
        let Rule { about, effect, remedy, .. } = self.rule;
        let (objects, reason) = match &self.verdict {
            Verdict::Found(objects) => (objects.as_slice(), ""),
            Verdict::Skipped(Unread(reason)) => (&[][..], reason.as_str()),
            Verdict::Manual => (&[][..], ""),
        };
        json!({
            "verdict": self.word(), "about": about, "effect": effect, "objects": objects, "remedy": remedy, "reason": reason,
        })
    }

    fn lines(&self) -> Vec<String> {
        let Rule { about, effect, remedy, .. } = self.rule;
        let heading = format!("{:<8} {about}", self.word());
        let objects = match &self.verdict {
            Verdict::Skipped(Unread(reason)) => return vec![format!("{heading}: {reason}")],
            Verdict::Found(objects) => objects.as_slice(),
            Verdict::Manual => &[],
        };

        let mut details: Vec<_> = objects.iter().take(OBJECTS_SHOWN_MAX).map(|object| format!("- {object}")).collect();
        if objects.len() > OBJECTS_SHOWN_MAX {
            details.push(format!("- and {} more, which --json lists", objects.len() - OBJECTS_SHOWN_MAX));
        }
        details.push(format!("fix: {remedy}"));
        let details = details.into_iter().map(|detail| format!("{:<8} {detail}", ""));
        [format!("{heading}: {effect}")].into_iter().chain(details).collect()
    }
}
