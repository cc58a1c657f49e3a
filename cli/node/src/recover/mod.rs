//! `weft recover`: restarts a cluster from its surviving nodes after a permanent loss of quorum.

mod data_directory;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use data_directory::{DataDirectory, without_draft};
use serde_json::{Value, json};
use weft_cli_base::args::Recover;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_cluster_base::ids::{Millis, NodeId, PartitionId, RaftGroup, ShardId};
use weft_cluster_membership::recovery::GroupRecovery;
use weft_cluster_registry::registry::State;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Host, Tasks};
use weft_node::recover::{Plan, Survey, plan, survey};
use weft_storage::{RecoveredGroup, Storage, StorageConfig};

use super::shard;

/// Time allowed for the storage tasks to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of lost partitions to list by name. The rest are only counted.
const LISTED_PARTITIONS_MAX: usize = 20;

pub async fn run(command: Recover, output: &mut Output) -> Result<(), Failure> {
    let dir = &command.dir;
    let data_dir = DataDirectory::new(dir);
    if !dir.join("FORMAT").exists() && !data_dir.is_unfinished() {
        return Err(Failure::invalid(format!("{} is not a Weft data directory: it has no FORMAT file", dir.display())));
    }
    let _lock = shard::lock_data_dir(dir)?;
    if data_dir.is_unfinished() {
        data_dir.finish()?;
        let text = format_args!("finished an interrupted recovery; start this node");
        return output.print_result(&json!({"recovered": true, "kept": data_dir.backup_dir()}), text);
    }
    if command.yes && data_dir.backup_dir().exists() {
        let kept = data_dir.backup_dir();
        return Err(Failure::failed(format!(
            "{} exists from an earlier recovery; move or delete it first",
            kept.display()
        )));
    }
    let done = match data_dir.create_draft() {
        Ok(draft) => recover_copy(&draft, &command, output).await,
        Err(error) => Err(unchanged(dir, "copy the journal and metadata of", &error)),
    };
    match done {
        Ok(true) => {
            data_dir.adopt()?;
            let kept = data_dir.backup_dir();
            let text = format_args!(
                "recovery complete; start this node, then add new nodes with empty data directories. \
                 The previous state is saved in {}",
                kept.display()
            );
            output.print_result(&json!({"recovered": true, "kept": kept}), text)
        }
        outcome => {
            data_dir.discard()?;
            outcome.map(drop)
        }
    }
}

/// Describes a failure that has left the data directory as it was.
fn unchanged(dir: &Path, action: &str, error: &io::Error) -> Failure {
    Failure::failed(format!(
        "cannot {action} {}: {}. Nothing was changed; correct that and run the command again, or recover without this node",
        dir.display(),
        without_draft(&error.to_string())
    ))
}

/// Opens the working copy, plans the recovery and applies it if `--yes` was given. Returns whether it was applied.
async fn recover_copy(draft: &Path, command: &Recover, output: &mut Output) -> Result<bool, Failure> {
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let tasks = Tasks::new(host.clone());
    // Nothing is filled and nothing is scrubbed here.
    let config = StorageConfig {
        free_bytes_min: ByteSize::b(0),
        ballast_bytes: ByteSize::b(0),
        scrub_bytes_per_second: ByteSize::b(0),
        // However much is written, the journal must keep the entries of fenced replicas.
        checkpoint_bytes: ByteSize::tib(1),
        ..StorageConfig::default()
    };
    let opened = Storage::open(host.clone(), draft.to_owned(), config, &tasks).await;
    let (storage, recovered) = opened.map_err(|error| unchanged(&command.dir, "open", &error))?;
    let outcome = plan_and_apply(&storage, &recovered, host.wall(), command, output).await;
    storage.close().await;
    tasks.stop(STOP_TIMEOUT).await;
    outcome
}

async fn plan_and_apply(
    storage: &Storage,
    recovered: &[RecoveredGroup],
    now: Millis,
    command: &Recover,
    output: &mut Output,
) -> Result<bool, Failure> {
    let local = &survey(storage, recovered).await.map_err(|error| unchanged(&command.dir, "survey", &error))?;
    if let Some(file) = &command.survey {
        write_survey(local, file).map_err(|error| {
            Failure::failed(format!("cannot write the survey to {}: {error}; choose another file", file.display()))
        })?;
        let file = file.display().to_string();
        let replicas = local.survivors.len();
        let fenced = local.damaged.len();
        let text = format!(
            "wrote a survey of {replicas} intact and {} to {file}; nothing was changed",
            plural(fenced, "fenced replica")
        );
        output.print_result(&json!({"survey": file, "replicas": replicas, "fenced": fenced}), text)?;
        return Ok(false);
    }
    let surveys = load_surveys(local, command)?;
    let plan = plan(&surveys, now).map_err(|error| Failure::failed(error.to_string()))?;
    // Only the node whose registry replica survives can list the partitions of the lost shards.
    let registry = plan.read_registry(storage, recovered, local).await?;
    let registry = registry.as_ref();
    let after =
        registry.map(|state| plan.preview(state)).transpose().map_err(|error| Failure::failed(error.to_string()))?;
    let lost = registry.map(|state| plan.empty(state)).unwrap_or_default();
    if plan.needless && lost.is_empty() {
        return Err(Failure::failed(
            "no recovery is needed because quorum was not lost; start these nodes, and remove the \
             lost ones with `weft cluster remove`",
        ));
    }
    print_plan(local, &surveys, &plan, (registry, after.as_ref(), &lost), output)?;
    if !command.yes {
        let kept = DataDirectory::new(&command.dir).backup_dir();
        let text = match kept.exists() {
            true => format!(
                "nothing was changed; {} exists from an earlier recovery. Move or delete it, then run again with --yes to \
                 apply this plan",
                kept.display()
            ),
            false => "nothing was changed; run again with --yes to apply this plan".to_owned(),
        };
        output.print_result(&json!({"recovered": false}), text)?;
        return Ok(false);
    }
    plan.apply(storage, local).await?;
    Ok(true)
}

fn write_survey(survey: &Survey, path: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    // The entries of fenced replicas hold events and credentials.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = BufWriter::new(options.open(path)?);
    serde_json::to_writer(&mut file, survey)?;
    file.flush()
}

/// Loads the surveys of all surviving nodes, and checks that this node's survey is among them and up to date.
fn load_surveys(local: &Survey, command: &Recover) -> Result<Vec<Survey>, Failure> {
    if command.with.is_empty() {
        return Ok(vec![local.clone()]);
    }
    let read = |file: &std::path::PathBuf| {
        let name = file.display().to_string();
        let text = weft_cli_base::input::read_text(file)?;
        serde_json::from_str(&text).map_err(|error| {
            Failure::invalid(format!("{name} is not a survey of this release, or is damaged: {error}"))
        })
    };
    let surveys: Vec<Survey> = command.with.iter().map(read).collect::<Result<_, Failure>>()?;
    match surveys.iter().find(|survey| survey.node == local.node) {
        Some(survey) if survey == local => Ok(surveys),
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

/// The registry before and after the recovery, if this node has it, and the shards without a surviving replica.
type RegistryPreview<'a> = (Option<&'a State>, Option<&'a State>, &'a [ShardId]);

/// Prints which nodes survive, which are excluded and which data may be lost.
fn print_plan(
    local: &Survey,
    surveys: &[Survey],
    plan: &Plan,
    registry: RegistryPreview,
    output: &mut Output,
) -> Result<(), Failure> {
    let (before, after, lost) = registry;
    let known = |node: &NodeId| surveys.iter().find_map(|survey| survey.names.get(node).cloned());
    let name = |node: &NodeId| known(node).unwrap_or_else(|| node.to_string());
    let mut surviving: Vec<String> = plan.nodes.iter().map(name).collect();
    let all = surveys.iter().flat_map(|survey| survey.names.keys()).collect::<std::collections::BTreeSet<_>>();
    let mut excluded: Vec<String> = all.into_iter().filter(|node| !plan.nodes.contains(node)).map(name).collect();
    surviving.sort();
    excluded.sort();
    let shards = || plan.fates.iter().filter(|(group, _)| **group != RaftGroup::REGISTRY);
    let alone = shards().filter(|(_, fate)| matches!(fate, GroupRecovery::Alone(..))).count();
    let whole = shards().count() - alone;
    let partitions: Vec<String> = before.map(|state| partition_names(state, lost)).unwrap_or_default();
    let cluster = format!("{:016x}", plan.cluster);
    let registry_of = name(&plan.registry.0);
    let damaged: Vec<&String> = surveys.iter().flat_map(|survey| &survey.damaged).collect();
    if output.json {
        return output.line(json!({
            "node": name(&local.node), "cluster": format!("{:016x}", local.cluster), "new_cluster": cluster,
            "nodes": surviving, "given_up": excluded, "registry": registry_of, "registry_at": plan.registry.1.to_string(),
            "shards_whole": whole, "shards_alone": alone,
            "shards_lost": before.map_or(Value::Null, |_| lost.iter().map(|shard| shard.0).collect()),
            "partitions_lost": partitions, "damaged": damaged, "registry_rewound": plan.is_registry_rewound,
        }));
    }
    output.line(format_args!("{:<12} {} (new cluster ID {cluster})", "surviving", surviving.join(", ")))?;
    let none = || "none known".to_owned();
    let excluded_names = if excluded.is_empty() { none() } else { excluded.join(", ") };
    output.line(format_args!("{:<12} {excluded_names}: their data directories can no longer be used", "excluded"))?;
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
            let shown = partitions.iter().take(LISTED_PARTITIONS_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = partitions.len().saturating_sub(LISTED_PARTITIONS_MAX);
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
    if plan.is_registry_rewound {
        let warning = "the registry lacks its damaged changes, and keeps only the changes to access control that follow them: \
                       check recent changes, such as revocations. Missing topics and their events remain only in the saved \
                       previous state";
        output.line(format_args!("{:<12} {warning}", "warning"))?;
    }
    for (group, fate) in shards() {
        let (Some(shard), GroupRecovery::Alone(replica, node)) = (group.shard(), fate) else { continue };
        let mut fenced = surveys.iter().flat_map(|survey| &survey.checkpoints);
        let is_fenced = fenced.any(|it| it.group == *group && it.replica == *replica);
        let loss = match plan.merged.get(group) {
            Some(log) if log.has_gap => {
                "some log entries are intact on no surviving node. Their events are lost, and later events get new offsets"
            }
            Some(_) if is_fenced => {
                "its log has no gap, but lacks any final entries that are damaged on all surviving nodes"
            }
            None if is_fenced => "events in its damaged log entries are lost, and later events get new offsets",
            _ => continue,
        };
        output.line(format_args!("{:<12} shard {} continues on {}: {loss}", "warning", shard.0, name(node)))?;
    }
    if plan.offset_floor == 0 {
        let remedy = "below feature level 4, the offsets of lost events are assigned again; restart all clients";
        output.line(format_args!("{:<12} {remedy}", "warning"))?;
    }
    for survey in surveys {
        for what in &survey.damaged {
            output.line(format_args!("{:<12} {}: {}", "corrupt", name(&survey.node), without_draft(what)))?;
        }
    }
    Ok(())
}

/// Returns the partitions of `shards` as sorted `topic/index` names.
fn partition_names(state: &State, shards: &[ShardId]) -> Vec<String> {
    let partitions = shards.iter().flat_map(|shard| state.partitions_of_shard(*shard));
    let mut named: Vec<String> = partitions
        .filter_map(|PartitionId { topic, index }| Some(format!("{}/{index}", state.topic_by_id(topic)?.name)))
        .collect();
    named.sort();
    named
}
