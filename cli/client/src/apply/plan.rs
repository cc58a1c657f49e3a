//! Determines the changes that a file requires, by running its commands on a copy of the registry.

use std::collections::BTreeMap;

use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::State;
use weft_declarative::{Entries, Value, flatten, rehearse};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::Error;

use super::manifest::{Definition, Manifest, PROBLEMS_SHOWN_MAX};
use super::resource::{KINDS, PlanContext, SCHEDULES, TOPICS};
use super::snapshot::Snapshot;

/// The validated changes of a file.
pub(super) struct Plan<'a> {
    /// In the order in which they must be made.
    pub(super) changes: Vec<Change<'a>>,
    /// The number of objects that already match the file.
    pub(super) unchanged: usize,
    pub(super) warnings: Vec<String>,
    /// The registry after all changes.
    pub(super) registry: State,
}

/// The change of one object.
pub(super) struct Change<'a> {
    pub(super) definition: &'a Definition,
    pub(super) is_new: bool,
    pub(super) fields: Vec<FieldChange>,
    pub(super) commands: Vec<Command>,
}

/// The change of one setting. `None` is the setting's default.
pub(super) struct FieldChange {
    pub(super) path: String,
    pub(super) from: Option<Value>,
    pub(super) to: Option<Value>,
}

impl<'a> Plan<'a> {
    /// Validates a file against the cluster and returns its changes. `environment` looks up environment variables.
    pub(super) fn new(
        manifest: &'a Manifest,
        snapshot: Snapshot,
        allow_empty_subsets: bool,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Plan<'a>, Failure> {
        let stages = stages(manifest, &snapshot.registry);
        let mut plan = Plan { changes: Vec::new(), unchanged: 0, warnings: Vec::new(), registry: snapshot.registry };
        if stages.is_empty() {
            plan.warnings.push("the file defines no objects".to_owned());
        }
        for stage in stages.into_values() {
            let mut rejections = Vec::new();
            for definition in stage {
                let registry = plan.registry.clone();
                let mut context = PlanContext {
                    registry: &registry,
                    namespace: &definition.namespace,
                    directory: &manifest.directory,
                    now: registry.log_time(),
                    schedule_interval_ms_min: snapshot.schedule_interval_ms_min,
                    allow_empty_subsets,
                    environment,
                    warnings: Vec::new(),
                };
                rejections.extend(plan.add(definition, &mut context).err().map(|error| (definition, error)));
                plan.warnings.extend(context.warnings.iter().map(|warning| format!("{definition}: {warning}")));
                if rejections.len() > PROBLEMS_SHOWN_MAX {
                    break;
                }
            }
            // Later stages would only report the consequences.
            if let Some((_, first)) = rejections.first() {
                let errors: Vec<_> =
                    rejections.iter().map(|(definition, error)| definition.locate(&error.message)).collect();
                let mut failure = manifest.failure(&errors);
                failure.code = weft_api::reason(first.code()).to_owned();
                return Err(failure);
            }
        }
        Ok(plan)
    }

    fn add(&mut self, definition: &'a Definition, context: &mut PlanContext<'_>) -> Result<(), Error> {
        let Definition { resource, namespace, .. } = definition;
        let commands = resource.commands(context)?;
        let mut changed = self.registry.clone();
        for command in &commands {
            rehearse(&mut changed, command.clone())?;
        }

        let before = resource.stored(&self.registry, namespace);
        let is_new = before.is_none();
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
            self.changes.push(Change { definition, is_new, fields, commands });
            self.registry = changed;
        }
        Ok(())
    }
}

/// Groups the definitions by kind, in the order in which they are applied.
///
/// Existing topics change only after their new groups exist. Otherwise `retention.acked` could delete events that those need.
fn stages<'a>(manifest: &'a Manifest, registry: &State) -> BTreeMap<(usize, bool), Vec<&'a Definition>> {
    let rank = |key: &str| KINDS.iter().position(|kind| kind.key == key).unwrap_or_default();
    let mut stages = BTreeMap::<_, Vec<_>>::new();
    for definition in &manifest.definitions {
        let is_existing_topic = definition.kind.key == TOPICS
            && registry.topic(&definition.namespace, &definition.resource.name()).is_some();
        let stage = if is_existing_topic { (rank(SCHEDULES), false) } else { (rank(definition.kind.key), true) };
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
