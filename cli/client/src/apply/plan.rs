//! Determines the changes that the files require, by running their commands on a copy of the registry.

use std::collections::BTreeMap;

use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::State;
use weft_declarative::{Entries, Value, flatten, rehearse};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::Error;

use super::manifest::{Definition, Manifest, ObjectId, PROBLEMS_SHOWN_MAX, failure};
use super::prune::{self, PruneRules};
use super::resource::{KINDS, PlanContext, QUOTAS, ROLES, SCHEDULES, TOPICS};
use super::snapshot::Snapshot;

/// The inputs of a plan besides the files and the cluster.
pub(super) struct PlanOptions<'a> {
    pub(super) allow_empty_subsets: bool,
    pub(super) prune: Option<PruneRules>,
    /// Looks up an environment variable.
    pub(super) environment: &'a dyn Fn(&str) -> Option<String>,
}

/// The validated changes of the files.
pub(super) struct Plan {
    /// In the order in which they must be made.
    pub(super) changes: Vec<Change>,
    /// The number of objects that already match the file.
    pub(super) unchanged: usize,
    pub(super) warnings: Vec<String>,
    /// The registry after all changes.
    pub(super) registry: State,
    /// The topics that exist before or after the changes, by ID. The IDs of new topics exist only in this plan.
    pub(super) topic_names: BTreeMap<u32, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Update,
    Delete,
}

/// The change of one object.
pub(super) struct Change {
    pub(super) object: ObjectId,
    pub(super) action: Action,
    pub(super) fields: Vec<FieldChange>,
    pub(super) commands: Vec<Command>,
}

/// The change of one setting. `None` is the setting's default.
pub(super) struct FieldChange {
    pub(super) path: String,
    pub(super) from: Option<Value>,
    pub(super) to: Option<Value>,
}

impl Plan {
    /// Validates the files against the cluster and returns their changes.
    pub(super) fn new(manifest: &Manifest, snapshot: Snapshot, options: &PlanOptions<'_>) -> Result<Plan, Failure> {
        let stages = stages(manifest, &snapshot.registry);
        let mut plan = Plan {
            changes: Vec::new(),
            unchanged: 0,
            warnings: manifest.warnings.clone(),
            registry: snapshot.registry,
            topic_names: BTreeMap::new(),
        };
        if stages.is_empty() && options.prune.as_ref().is_none_or(|rules| rules.only.is_none()) {
            plan.warnings.push("the file defines no objects".to_owned());
        }
        for stage in stages.into_values() {
            let mut rejections = Vec::new();
            for definition in stage {
                let registry = plan.registry.clone();
                let mut context = PlanContext {
                    registry: &registry,
                    namespace: if definition.kind.has_namespace() {
                        &definition.namespace
                    } else {
                        &definition.default_namespace
                    },
                    directory: &definition.source.directory,
                    now: registry.log_time(),
                    schedule_interval_ms_min: snapshot.schedule_interval_ms_min,
                    allow_empty_subsets: options.allow_empty_subsets,
                    revokes_grants: options.prune.as_ref().is_some_and(|rules| rules.includes_roles),
                    environment: options.environment,
                    warnings: Vec::new(),
                };
                rejections.extend(plan.add(definition, &mut context).err().map(|error| (definition, error)));
                plan.warnings.extend(context.warnings.iter().map(|warning| format!("{}: {warning}", definition.id())));
                if rejections.len() > PROBLEMS_SHOWN_MAX {
                    break;
                }
            }
            // Later stages would only report the consequences.
            if let Some((_, first)) = rejections.first() {
                let errors: Vec<_> =
                    rejections.iter().map(|(definition, error)| definition.locate(&error.message)).collect();
                let mut failure = failure(errors);
                failure.code = weft_api::reason(first.code()).to_owned();
                return Err(failure);
            }
        }
        plan.topic_names = plan.registry.topics_all().map(|topic| (topic.id, topic.name.clone())).collect();
        if let Some(rules) = &options.prune {
            plan.prune(manifest, rules)?;
        }
        Ok(plan)
    }

    fn prune(&mut self, manifest: &Manifest, rules: &PruneRules) -> Result<(), Failure> {
        let omitted = prune::omitted(manifest, &self.registry, rules);
        self.warnings.extend(omitted.warnings);
        for (object, command) in omitted.deletions {
            rehearse(&mut self.registry, command.clone())
                .map_err(|error| Failure::failed(format!("cannot delete {object}: {}", error.message)))?;
            self.changes.push(Change { object, action: Action::Delete, fields: Vec::new(), commands: vec![command] });
        }
        // Roles stay last, because they can take permissions from the caller.
        self.changes.sort_by_key(|change| change.object.kind == ROLES);
        Ok(())
    }

    fn add(&mut self, definition: &Definition, context: &mut PlanContext<'_>) -> Result<(), Error> {
        let Definition { resource, namespace, .. } = definition;
        let commands = resource.commands(context)?;
        let mut changed = self.registry.clone();
        for command in &commands {
            rehearse(&mut changed, command.clone())?;
        }

        let before = resource.stored(&self.registry, namespace);
        let action = if before.is_none() { Action::Create } else { Action::Update };
        let after = resource.stored(&changed, namespace).unwrap_or_default();
        let mut fields = differences(&before.unwrap_or_default(), &after);
        if let Some((path, old)) = resource.secret(&self.registry, namespace)
            && resource.secret(&changed, namespace).is_some_and(|(_, new)| new != old)
        {
            let hidden = |text: &str| Some(Value::Text(text.to_owned()));
            fields.push(FieldChange { path: path.to_owned(), from: hidden("(hidden)"), to: hidden("(changed)") });
        }

        if fields.is_empty() {
            self.unchanged += 1;
        } else {
            self.changes.push(Change { object: definition.id(), action, fields, commands });
            self.registry = changed;
        }
        Ok(())
    }
}

/// Groups the definitions by kind, in the order in which they are applied.
///
/// Existing topics change only after their new groups exist. Otherwise `retention.acked` could delete events that those need.
/// An existing quota changes first, to make room for new topics. A new one comes last, because a namespace can exceed its quota.
fn stages<'a>(manifest: &'a Manifest, registry: &State) -> BTreeMap<(usize, bool), Vec<&'a Definition>> {
    let rank = |key: &str| KINDS.iter().position(|kind| kind.key == key).unwrap_or_default();
    let mut stages = BTreeMap::<_, Vec<_>>::new();
    for definition in &manifest.definitions {
        let is_existing_topic = definition.kind.key == TOPICS
            && registry.topic(&definition.namespace, &definition.resource.name()).is_some();
        let stage = match definition.kind.key {
            _ if is_existing_topic => (rank(SCHEDULES), false),
            QUOTAS if registry.quota(&definition.namespace).is_some() => (0, false),
            key => (rank(key), true),
        };
        stages.entry(stage).or_default().push(definition);
    }
    stages
}

/// Returns the settings that differ, followed by those that return to their default.
fn differences(before: &Entries, after: &Entries) -> Vec<FieldChange> {
    let mut previous: BTreeMap<_, _> = flatten(before).into_iter().collect();
    let mut changes = Vec::new();
    for (path, setting) in flatten(after) {
        let from = previous.remove(&path).map(|setting| setting.value.clone());
        if from.as_ref().is_none_or(|from| from.to_string() != setting.value.to_string()) {
            changes.push(FieldChange { path, from, to: Some(setting.value.clone()) });
        }
    }
    let removed = previous.into_iter();
    changes.extend(removed.map(|(path, setting)| FieldChange { path, from: Some(setting.value.clone()), to: None }));
    changes
}
