//! `weft apply` and `weft export`: the cluster's definitions as files.
//!
//! Both read the cluster into a private copy of the registry. `export` prints that copy. `apply` runs all its commands on the copy
//! first, so the registry's own code validates all files and determines the difference before the cluster changes.

mod binary;
mod execute;
mod export;
mod groups;
mod handlers;
mod input;
mod manifest;
mod object_set;
mod plan;
mod prune;
mod quotas;
mod report;
mod resource;
mod roles;
mod schedules;
mod schemas;
mod services;
mod snapshot;
mod suggested_roles;
#[cfg(test)]
mod tests;
mod topics;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weft_batch::handler_name;
use weft_cli_base::args::Apply;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::ConfigureTopic;
use weft_proto::internal::v1::registry_command::Command;
use weft_sdk::Client;

pub use self::export::run as export;
pub use self::object_set::{ObjectSet, ObjectSetPlan, OwnedObject};
pub(crate) use self::suggested_roles::write as write_suggested_roles;

use self::manifest::{Definition, Manifest, NamespaceRules, ObjectId};
use self::plan::{Change, Plan, PlanOptions};
use self::prune::{PruneRules, group_object};
use self::resource::{GROUPS, ROLES, TOPICS};
use self::snapshot::{Scope, Snapshot};
use crate::{discards, exposures};

/// The pause between two attempts of `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// `flag` is the value of `--namespace`. Unlike a context's namespace, it excludes all others.
pub async fn run(args: Apply, flag: Option<&str>, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let rules = NamespaceRules { default: &target.namespace, is_explicit: flag.is_some(), is_strict: args.prune };
    let manifest = Manifest::parse(&input::read_all(&args.file)?, rules)?;
    // An empty pipe or file is more likely a failure than a request to delete everything.
    if args.prune && manifest.namespaces.is_empty() && !manifest.kinds.contains(ROLES) {
        return Err(Failure::invalid(
            "--prune: the files define no objects; to empty a namespace, name it with a line `namespace = \"NAME\"`",
        ));
    }
    let (client, snapshot) = load(target, &Scope::of(&manifest, args.prune), args.wait).await?;
    let mut prune = None;
    if args.prune {
        let consumed_groups = consumed_groups(&client, &manifest, &snapshot.registry).await?;
        let deletes_topics = args.delete_topics;
        let kafka_topics = if deletes_topics { kafka_topics(&client, &manifest).await? } else { BTreeSet::new() };
        prune = Some(PruneRules {
            deletes_topics,
            includes_roles: flag.is_none(),
            consumed_groups,
            kafka_topics,
            only: None,
        });
    }
    let options = PlanOptions { allow_empty_subsets: args.force, prune, environment: &|name| std::env::var(name).ok() };
    let mut plan = Plan::new(&manifest, snapshot, &options)?;
    if args.dry_run {
        let effects = side_effects(&client, &plan).await?;
        plan.warnings.extend(effects);
    } else if !args.yes {
        discards::confirm(&side_effects(&client, &plan).await?, output).await?;
    }

    // A plan with deletions is shown before it is executed. A closed pipe is reported last, so that it cannot interrupt changes.
    let mut printed = if args.prune { print_changes(&plan.changes, &plan.warnings, output) } else { Ok(()) };
    let mut made = Vec::new();
    let outcome = if args.dry_run {
        made.extend(&plan.changes);
        Ok(())
    } else {
        execute::all(&client, &plan, |change| made.push(change)).await
    };
    let progress =
        format!("{} of {} changes were made; apply the file again to continue", made.len(), plan.changes.len());
    let outcome = outcome.map_err(|failure| failure.and(&progress));
    if !args.prune {
        printed = print_changes(made, &plan.warnings, output);
    }
    outcome.and(printed)?;
    output.print_result(&report::to_json(&plan, args.dry_run), report::summary(&plan, args.dry_run, args.prune))
}

/// Describes the unhandled events that a plan would discard, except in the topics that it deletes, and the paths that it would
/// open to visitors.
async fn side_effects(client: &Client, plan: &Plan) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for change in &plan.changes {
        let client = client.in_namespace(&change.object.namespace);
        for command in &change.commands {
            match command {
                Command::ConfigureTopic(ConfigureTopic { name, retention: Some(retention), .. }) => {
                    found.extend(discards::of_retention(&client, name, *retention).await?);
                }
                Command::DeleteGroup(delete) => {
                    if let Some(topic) = plan.registry.topic_by_id(TopicId(delete.topic)) {
                        found.extend(discards::of_group(&client, &topic.name, &delete.name).await?);
                    }
                }
                Command::ConfigureGroup(change) => {
                    if let Some(filter) = change.settings.as_ref().and_then(|settings| settings.filter.as_ref()) {
                        found.extend(
                            discards::of_filter(&client, &plan.topic_names[&change.topic], &change.name, filter)
                                .await?,
                        );
                    }
                }
                // A plan unbinds a handler before it deletes its group or topic.
                Command::BindHandler(bind) => {
                    let topic = &plan.topic_names[&bind.topic];
                    let successor = bind.handler.as_ref().map(|it| handler_name(&it.service, &it.method));
                    found
                        .extend(exposures::of_handlers(&client, topic, Some(&bind.group), successor.as_deref()).await?);
                }
                _ => {}
            }
        }
    }
    Ok(found)
}

fn print_changes<'a>(
    changes: impl IntoIterator<Item = &'a Change>,
    warnings: &[String],
    output: &mut Output,
) -> Result<(), Failure> {
    if output.json {
        return Ok(());
    }
    let mut lines = changes.into_iter().flat_map(report::change_lines);
    let printed = lines.try_for_each(|line| output.line(line)).and_then(|()| output.flush());
    for warning in warnings {
        eprintln!("weft: warning: {warning}");
    }
    printed
}

/// Connects and reads the cluster. Transient failures are retried for `wait`.
async fn load(target: &Target, scope: &Scope, wait: Option<Duration>) -> Result<(Client, Snapshot), Failure> {
    let deadline = Instant::now() + wait.unwrap_or_default();
    loop {
        let attempt = async {
            let client = target.connect().await?;
            let snapshot = Snapshot::load(&client, scope).await?;
            Ok::<_, Failure>((client, snapshot))
        };
        match Box::pin(attempt).await {
            Err(failure) if failure.retry != "NEVER" && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Returns the groups that the files omit and that have consumers. A handler is not a consumer, because it is pruned too.
async fn consumed_groups(
    client: &Client,
    manifest: &Manifest,
    registry: &State,
) -> Result<BTreeSet<ObjectId>, Failure> {
    let defined: BTreeSet<ObjectId> = manifest.definitions.iter().map(Definition::id).collect();
    let mut consumed = BTreeSet::new();
    for topic in registry.topics_all() {
        let groups = client.in_namespace(&topic.namespace).groups();
        for group in registry.groups_of(TopicId(topic.id)).filter(|group| group.handler.is_none()) {
            let id = group_object(GROUPS, topic, &group.name);
            if defined.contains(&id) {
                continue;
            }
            let described = groups.describe(&topic.name, &group.name).await?;
            if described.cursors.len() < topic.partitions as usize {
                let message =
                    format!("{id} may have consumers, but a partition leader is not responding; nothing was changed");
                return Err(Failure::no_owner(message));
            }
            consumed.extend((!described.members.is_empty()).then_some(id));
        }
    }
    Ok(consumed)
}

/// Returns the topics for which a Kafka group with members has offsets.
async fn kafka_topics(client: &Client, manifest: &Manifest) -> Result<BTreeSet<ObjectId>, Failure> {
    let mut topics = BTreeSet::new();
    for namespace in &manifest.namespaces {
        let groups = client.in_namespace(namespace).kafka_groups().list().await?;
        let names = groups.into_iter().filter(|group| group.members > 0).flat_map(|group| group.topics);
        topics.extend(names.map(|name| ObjectId { kind: TOPICS, namespace: namespace.clone(), name }));
    }
    Ok(topics)
}
