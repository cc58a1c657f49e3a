//! Applies an ObjectSet: the Kubernetes resource in which a team declares the objects of its namespace.
//!
//! A set is planned like a file of `weft apply`. It owns the objects that it defines, and prunes no others.

mod confine;
mod policies;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use weft_cli_base::failure::Failure;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_declarative::{ServiceSettings, rehearse};
use weft_proto::internal::v1::registry_command::Command;
use weft_sdk::Client;

use self::confine::{DELETE_TOPICS, KINDS, Table};
use super::input::InputFile;
use super::manifest::{Definition, Manifest, NamespaceRules, ObjectId};
use super::plan::{Action, Change, Plan, PlanOptions};
use super::prune::PruneRules;
use super::resource::{GROUPS, HANDLERS, ROLES, SCHEMAS, SERVICES, TOPICS};
use super::snapshot::{Scope, Snapshot};
use super::{consumed_groups, execute, kafka_topics, report};

/// An object that a set owns, as its status records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnedObject {
    /// The key of its list in the spec, such as `topics`.
    pub kind: String,
    /// Its name in Weft. That of a group is `TOPIC/GROUP`.
    pub name: String,
    /// For a service, the settings that the set controls.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
}

/// The state of one ObjectSet.
pub struct ObjectSet<'a> {
    /// Its namespace, in Kubernetes and in Weft.
    pub namespace: &'a str,
    /// The objects that it declares.
    pub spec: &'a Json,
    /// Whether it is being deleted.
    pub is_deleted: bool,
    /// Whether this spec has been applied before.
    pub is_applied: bool,
    /// The objects that it owns so far.
    pub owned: &'a [OwnedObject],
    /// The objects of the namespace's other sets, each with the name of its set.
    pub foreign: &'a [(String, OwnedObject)],
    /// The specs of those sets. They take over the objects that they define and this set has removed.
    pub foreign_specs: &'a [Json],
}

/// The validated changes of a set.
pub struct ObjectSetPlan {
    plan: Plan,
    /// The objects that the set owns before or after the changes. Record them first, so that an interruption orphans none.
    pub claimed: Vec<OwnedObject>,
    /// The objects that the set owns after the changes. These include the ones that cannot be deleted yet.
    pub owned: Vec<OwnedObject>,
}

impl ObjectSetPlan {
    /// Describes the doubtful settings, and the removed objects that are kept.
    pub fn warnings(&self) -> &[String] {
        &self.plan.warnings
    }

    /// Makes the changes, and logs each.
    ///
    /// # Errors
    /// A request failed. A new plan continues with the remaining changes.
    pub async fn execute(&self, client: &Client) -> Result<(), Failure> {
        execute::all(client, &self.plan, |change| tracing::info!("{}", report::change_lines(change)[0])).await
    }
}

impl ObjectSet<'_> {
    /// Validates the set against the cluster, and returns its changes. Changes nothing.
    ///
    /// # Errors
    /// The set is invalid or reaches beyond its namespace, or the cluster cannot be read.
    pub async fn plan(&self, client: &Client) -> Result<ObjectSetPlan, Failure> {
        let document = self.document()?;
        let manifest = self.parse(&document)?;
        let mut scope = Scope::of(&manifest, false);
        for id in self.owned.iter().filter_map(|object| self.id(object)) {
            scope.kinds.extend([id.kind, HANDLERS]);
            scope.subjects.get_or_insert_default().insert((id.namespace, id.name));
        }
        let snapshot = Snapshot::load(client, &scope).await?;

        let mut consumers = PruneRules::default();
        let deletable = self.deletable(&manifest, &snapshot.registry, &mut Vec::new());
        if deletable.iter().any(|id| [TOPICS, GROUPS].contains(&id.kind)) {
            consumers.consumed_groups = consumed_groups(client, &manifest, &snapshot.registry).await?;
            consumers.kafka_topics = kafka_topics(client, &manifest).await?;
        }
        self.plan_with(document, snapshot, consumers)
    }

    fn document(&self) -> Result<Table, Failure> {
        if self.is_deleted { Ok(Table::new()) } else { confine::document(self.namespace, self.spec) }
    }

    fn parse(&self, document: &Table) -> Result<Manifest, Failure> {
        let mut document = document.clone();
        document.insert("namespace".to_owned(), self.namespace.into());
        let file =
            InputFile { name: "spec".to_owned(), directory: PathBuf::new(), text: Json::from(document).to_string() };
        Manifest::parse(&[file], NamespaceRules { default: self.namespace, is_explicit: true, is_strict: true })
    }

    /// Returns `None` for an object that the set cannot own, whatever its status says.
    fn id(&self, object: &OwnedObject) -> Option<ObjectId> {
        let kind = KINDS.into_iter().find(|kind| *kind == object.kind)?;
        let name = object.name.clone();
        match kind {
            _ if confine::document(self.namespace, &Json::Null).is_err() => None,
            ROLES if name.split_once('.')?.0 != self.namespace => None,
            ROLES => Some(ObjectId { kind, namespace: String::new(), name }),
            _ => Some(ObjectId { kind, namespace: self.namespace.to_owned(), name }),
        }
    }

    /// Returns whether a role is absent or applies only to this namespace. An administrator may have given another its name.
    fn may_change_role(&self, registry: &State, name: &str) -> bool {
        registry.role(name).is_none_or(|role| role.namespaces == [self.namespace])
    }

    fn check_ownership(&self, manifest: &Manifest, registry: &State) -> Result<(), Failure> {
        let owners: BTreeMap<_, _> = self.foreign.iter().filter_map(|(set, it)| Some((self.id(it)?, set))).collect();
        for id in manifest.definitions.iter().map(Definition::id) {
            if let Some(set) = owners.get(&id) {
                return Err(Failure::failed(format!(
                    "{id}: it belongs to the ObjectSet {set}; remove it from one of them"
                )));
            }
            if id.kind == ROLES && !self.may_change_role(registry, &id.name) {
                return Err(Failure::failed(format!(
                    "{id}: it exists, and applies to other namespaces; use another name"
                )));
            }
        }
        Ok(())
    }

    /// Returns the objects that the set owns, no longer defines, and may delete. It releases the other ones that it no longer defines.
    fn deletable(&self, manifest: &Manifest, registry: &State, warnings: &mut Vec<String>) -> BTreeSet<ObjectId> {
        let mut defined: BTreeSet<ObjectId> = manifest.definitions.iter().map(Definition::id).collect();
        for spec in self.foreign_specs {
            if let Ok(foreign) = confine::document(self.namespace, spec).and_then(|document| self.parse(&document)) {
                defined.extend(foreign.definitions.iter().map(Definition::id).filter(|id| id.kind != SERVICES));
            }
        }
        let mut removed: BTreeSet<ObjectId> = self.owned.iter().filter_map(|object| self.id(object)).collect();
        removed.retain(|id| !defined.contains(id) && (id.kind != ROLES || self.may_change_role(registry, &id.name)));

        let deletes_topics = self.spec[DELETE_TOPICS] == true;
        let mut kept_topics = BTreeSet::new();
        for id in removed.iter().filter(|id| id.kind == TOPICS) {
            let is_user = |object: &OwnedObject| topic_of(&object.kind, &object.name) == Some(&id.name);
            let reason = match self.foreign.iter().find(|(_, object)| is_user(object)) {
                Some((set, _)) => format!("the ObjectSet {set} uses it"),
                None if !deletes_topics => format!("{DELETE_TOPICS} is not set"),
                None => continue,
            };
            warnings.push(format!("{id}: it is kept with its events, groups and schema, because {reason}"));
            kept_topics.insert(id.name.clone());
        }
        // Without its group, a topic with `retention.acked` would drop the events that only this group has not handled.
        let keeps_all_topics = self.is_deleted && !deletes_topics;
        removed
            .retain(|id| topic_of(id.kind, &id.name).is_none_or(|it| !keeps_all_topics && !kept_topics.contains(it)));
        removed
    }

    fn controlled_settings(&self, service: &str) -> &[String] {
        let owned = self.owned.iter().find(|object| object.kind == SERVICES && object.name == service);
        owned.map_or(&[], |object| &object.settings)
    }

    /// `consumers` has the groups and topics that are in use.
    fn plan_with(
        &self,
        mut document: Table,
        snapshot: Snapshot,
        consumers: PruneRules,
    ) -> Result<ObjectSetPlan, Failure> {
        // The entries must be valid by themselves before other settings are merged into them.
        self.check_ownership(&self.parse(&document)?, &snapshot.registry)?;
        let mut named_settings = BTreeMap::new();
        for entry in document.get_mut(SERVICES).and_then(Json::as_array_mut).into_iter().flatten() {
            let name =
                entry["name"].as_str().ok_or_else(|| Failure::invalid("spec.services: a name is not text"))?.to_owned();
            named_settings.insert(name.clone(), policies::named_settings(entry));
            if let Some(service) = snapshot.registry.service(self.namespace, &name) {
                *entry =
                    policies::completed(entry, &ServiceSettings::of(service.record()), self.controlled_settings(&name));
            }
        }
        let manifest = self.parse(&document)?;
        let mut warnings = Vec::new();
        let deletable = self.deletable(&manifest, &snapshot.registry, &mut warnings);

        let prune =
            PruneRules { deletes_topics: true, includes_roles: true, only: Some(deletable.clone()), ..consumers };
        // Pods come and go independently of the set, so a subset may have none yet.
        let options = PlanOptions { allow_empty_subsets: true, prune: Some(prune), environment: &|_| None };
        let mut plan = Plan::new(&manifest, snapshot, &options)?;
        plan.warnings.extend(warnings);
        if self.is_applied {
            // Otherwise this and an annotation of the same setting would take turns.
            plan.changes.retain(|change| change.object.kind != SERVICES || change.action != Action::Update);
        }
        for id in deletable.iter().filter(|id| id.kind == SERVICES) {
            self.reset_service(&mut plan, id)?;
        }

        let pending = deletable.into_iter().filter(|id| remains(&plan.registry, id));
        let object = |id: ObjectId| {
            let settings = if id.kind == SERVICES { named_settings.get(&id.name).cloned() } else { None };
            OwnedObject { kind: id.kind.to_owned(), name: id.name, settings: settings.unwrap_or_default() }
        };
        let ids: BTreeSet<ObjectId> = manifest.definitions.iter().map(Definition::id).chain(pending).collect();
        let owned: Vec<OwnedObject> = ids.into_iter().map(object).collect();
        Ok(ObjectSetPlan { plan, claimed: union(self.owned, &owned), owned })
    }

    fn reset_service(&self, plan: &mut Plan, id: &ObjectId) -> Result<(), Failure> {
        let controlled = self.controlled_settings(&id.name);
        let Some(reset) = policies::reset(&plan.registry, self.namespace, &id.name, controlled)? else { return Ok(()) };
        let command = Command::ConfigureService(reset);
        rehearse(&mut plan.registry, command.clone())
            .map_err(|error| Failure::failed(format!("cannot reset {id}: {}", error.message)))?;
        plan.changes.push(Change {
            object: id.clone(),
            action: Action::Delete,
            fields: Vec::new(),
            commands: vec![command],
        });
        Ok(())
    }
}

/// Returns the topic that an object is or belongs to.
fn topic_of<'a>(kind: &str, name: &'a str) -> Option<&'a str> {
    if [TOPICS, SCHEMAS, GROUPS].contains(&kind) { name.split('/').next() } else { None }
}

/// Returns whether a topic, schema or group is still in the registry. Nothing delays the deletion of other kinds.
fn remains(registry: &State, id: &ObjectId) -> bool {
    let Some(topic) = topic_of(id.kind, &id.name).and_then(|name| registry.topic(&id.namespace, name)) else {
        return false;
    };
    match id.name.split_once('/') {
        Some((_, group)) => registry.group(TopicId(topic.id), group).is_some(),
        None => id.kind == TOPICS || registry.schema_of(TopicId(topic.id)).is_some(),
    }
}

fn union(before: &[OwnedObject], after: &[OwnedObject]) -> Vec<OwnedObject> {
    let mut settings = BTreeMap::<_, BTreeSet<String>>::new();
    for object in before.iter().chain(after) {
        settings.entry((object.kind.clone(), object.name.clone())).or_default().extend(object.settings.clone());
    }
    settings
        .into_iter()
        .map(|((kind, name), keys)| OwnedObject { kind, name, settings: Vec::from_iter(keys) })
        .collect()
}
