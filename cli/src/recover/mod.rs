//! `weft recover`: a cluster that has lost a majority for good goes on with what is left.

mod data_directory;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use serde_json::{Value, json};
use weft_cluster_base::ids::{NodeId, PartitionId, RaftGroup, ShardId};
use weft_cluster_membership::recovery::Fate;
use weft_cluster_registry::registry::State;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Host, Tasks};
use weft_storage::{Storage, StorageConfig};

use super::args::Recover;
use super::failure::Failure;
use super::output::{Output, plural};
use super::shard;
use data_directory::Folder;
use weft_node::recover::{Plan, Survey, plan, survey};

/// How long the storage's tasks may take to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Partitions that are named as lost; more are counted.
const NAMED_MAX: usize = 20;

pub(crate) async fn run(command: Recover, output: &mut Output) -> Result<(), Failure> {
    let dir = &command.dir;
    let folder = Folder::new(dir);
    if !dir.join("FORMAT").exists() && !folder.is_unfinished() {
        return Err(Failure::invalid(format!("{} is not a Weft data directory: it has no FORMAT file", dir.display())));
    }
    let _held = shard::hold(dir)?;
    if folder.is_unfinished() {
        folder.finish()?;
        let text = format_args!("finished an interrupted recovery; start this node");
        return output.say(&json!({"recovered": true, "kept": folder.kept()}), text);
    }
    if command.yes && folder.kept().exists() {
        let kept = folder.kept();
        return Err(Failure::failed(format!(
            "{} exists from an earlier recovery; move or delete it first",
            kept.display()
        )));
    }
    let draft = folder.draft()?;
    let done = on_copy(&draft, &command, output).await;
    match done {
        Ok(true) => {
            folder.adopt()?;
            let kept = folder.kept();
            let text = format_args!(
                "recovery complete; start this node, then add new nodes with empty data directories. \
                 The previous state is saved in {}",
                kept.display()
            );
            output.say(&json!({"recovered": true, "kept": kept}), text)
        }
        outcome => {
            folder.discard()?;
            outcome.map(drop)
        }
    }
}

/// Looks through the copy, and changes it if that is asked for; says whether it did.
async fn on_copy(draft: &Path, command: &Recover, output: &mut Output) -> Result<bool, Failure> {
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let tasks = Tasks::new(host.clone());
    // Nothing is filled and nothing is scrubbed here.
    let config = StorageConfig {
        free_bytes_min: ByteSize::b(0),
        ballast_bytes: ByteSize::b(0),
        scrub_bytes_per_second: ByteSize::b(0),
        ..StorageConfig::default()
    };
    let (storage, recovered) = Storage::open(host, draft.to_owned(), config, &tasks).await?;
    let (here, registry) = survey(&storage, &recovered).await?;
    let outcome = decide(&storage, &here, registry.as_ref(), command, output).await;
    storage.close().await;
    tasks.stop(STOP_TIMEOUT).await;
    outcome
}

async fn decide(
    storage: &Storage,
    here: &Survey,
    registry: Option<&State>,
    command: &Recover,
    output: &mut Output,
) -> Result<bool, Failure> {
    if let Some(file) = &command.survey {
        let text = serde_json::to_vec(here).map_err(|error| Failure::failed(error.to_string()))?;
        std::fs::write(file, text).map_err(|error| Failure::from(error).context(&file.display().to_string()))?;
        let file = file.display().to_string();
        let replicas = here.survivors.len();
        let text = format!("wrote a survey of {} to {file}; nothing was changed", plural(replicas, "replica"));
        output.say(&json!({"survey": file, "replicas": replicas}), text)?;
        return Ok(false);
    }
    let surveys = surveys(here, command)?;
    let plan = plan(&surveys).map_err(Failure::failed)?;
    // Only the node whose copy goes on can say what is in the shards that are lost.
    let registry = registry.filter(|_| plan.registry.0 == here.node);
    let after = registry.map(|state| plan.preview(state)).transpose().map_err(Failure::failed)?;
    let lost = registry.map(|state| plan.empty(state)).unwrap_or_default();
    if plan.needless && lost.is_empty() {
        return Err(Failure::failed(
            "no recovery is needed because quorum was not lost; start these nodes, and remove the \
             lost ones with `weft cluster remove`",
        ));
    }
    tell(here, &surveys, &plan, (registry, after.as_ref(), &lost), output)?;
    if !command.yes {
        output.say(&json!({"recovered": false}), "nothing was changed; run again with --yes to apply this plan")?;
        return Ok(false);
    }
    plan.carry_out(storage, here).await?;
    Ok(true)
}

/// What all nodes that go on have; this one is among them.
fn surveys(here: &Survey, command: &Recover) -> Result<Vec<Survey>, Failure> {
    if command.with.is_empty() {
        return Ok(vec![here.clone()]);
    }
    let read = |file: &std::path::PathBuf| {
        let name = file.display().to_string();
        let text = crate::input::read_text(file)?;
        serde_json::from_str(&text).map_err(|error| Failure::invalid(format!("{name} is not a survey file: {error}")))
    };
    let surveys: Vec<Survey> = command.with.iter().map(read).collect::<Result<_, Failure>>()?;
    match surveys.iter().find(|survey| survey.node == here.node) {
        Some(survey) if survey == here => Ok(surveys),
        Some(_) => Err(Failure::failed(
            "this node has run since its survey was written; run --survey again and copy the new file \
             to all surviving nodes",
        )),
        None => Err(Failure::invalid(
            "none of the surveys is from this data directory; create one with --survey and pass it to \
         --with on all surviving nodes",
        )),
    }
}

type Registry<'a> = (Option<&'a State>, Option<&'a State>, &'a [ShardId]);

/// Says what goes on, what is given up and what may be lost.
fn tell(
    here: &Survey,
    surveys: &[Survey],
    plan: &Plan,
    registry: Registry,
    output: &mut Output,
) -> Result<(), Failure> {
    let (before, after, lost) = registry;
    let known = |node: &NodeId| surveys.iter().find_map(|survey| survey.names.get(node).cloned());
    let name = |node: &NodeId| known(node).unwrap_or_else(|| node.to_string());
    let mut stay: Vec<String> = plan.nodes.iter().map(name).collect();
    let all = surveys.iter().flat_map(|survey| survey.names.keys()).collect::<std::collections::BTreeSet<_>>();
    let mut given_up: Vec<String> = all.into_iter().filter(|node| !plan.nodes.contains(node)).map(name).collect();
    stay.sort();
    given_up.sort();
    let shards = || plan.fates.iter().filter(|(group, _)| **group != RaftGroup::REGISTRY);
    let alone = shards().filter(|(_, fate)| matches!(fate, Fate::Alone(..))).count();
    let whole = shards().count() - alone;
    let partitions: Vec<String> = before.map(|state| named(state, lost)).unwrap_or_default();
    let cluster = format!("{:016x}", plan.cluster);
    let registry_of = name(&plan.registry.0);
    let damaged: Vec<&String> = surveys.iter().flat_map(|survey| &survey.damaged).collect();
    if output.json {
        return output.line(json!({
            "node": name(&here.node), "cluster": format!("{:016x}", here.cluster), "new_cluster": cluster,
            "nodes": stay, "given_up": given_up, "registry": registry_of, "registry_at": plan.registry.1.to_string(),
            "shards_whole": whole, "shards_alone": alone,
            "shards_lost": before.map_or(Value::Null, |_| lost.iter().map(|shard| shard.0).collect()),
            "partitions_lost": partitions, "damaged": damaged,
        }));
    }
    output.line(format_args!("{:<12} {} (new cluster ID {cluster})", "surviving", stay.join(", ")))?;
    let none = || "none known".to_owned();
    let gone = if given_up.is_empty() { none() } else { given_up.join(", ") };
    output.line(format_args!("{:<12} {gone}: their data directories can no longer be used", "excluded"))?;
    let nodes = after.map_or_else(String::new, |state| format!(", {}", plural(state.topics_count(), "topic")));
    output.line(format_args!("{:<12} from {registry_of}, up to entry {}{nodes}", "registry", plan.registry.1))?;
    output.line(format_args!("{:<12} {} with quorum and no data loss", "intact", plural(whole, "shard")))?;
    output.line(format_args!(
        "{:<12} {} without quorum: events and acks that only the excluded nodes stored are lost, even \
         if they were acknowledged",
        "may lose",
        plural(alone, "shard")
    ))?;
    match before {
        Some(_) if lost.is_empty() => {}
        Some(_) => {
            let shown = partitions.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = partitions.len().saturating_sub(NAMED_MAX);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            let events = if shown.is_empty() { "no partitions affected".to_owned() } else { shown + &more };
            output.line(format_args!(
                "{:<12} {} without a surviving replica will restart empty: {events}",
                "lost",
                plural(lost.len(), "shard")
            ))?;
        }
        None => output.line(format_args!(
            "{:<12} run `weft recover` on {registry_of} to list shards without a surviving replica",
            "lost"
        ))?,
    }
    for what in damaged {
        output.line(format_args!("{:<12} {what}", "corrupt"))?;
    }
    Ok(())
}

/// The partitions of shards, by their topics' names.
fn named(state: &State, shards: &[ShardId]) -> Vec<String> {
    let partitions = shards.iter().flat_map(|shard| state.partitions_of_shard(*shard));
    let mut named: Vec<String> = partitions
        .filter_map(|PartitionId { topic, index }| Some(format!("{}/{index}", state.topic_by_id(topic)?.name)))
        .collect();
    named.sort();
    named
}
