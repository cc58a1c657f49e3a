//! `weft apply --prune`: the objects that the files omit, and the commands that delete them.
//!
//! Only the namespaces that the files cover are pruned. Objects that Weft or running clients depend on are kept.

use std::collections::BTreeSet;

use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::{ADMIN, Service, State, dead_letter_topic, is_call_topic, results_topic};
use weft_declarative::ServiceSettings;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    BindHandler, ConfigureService, DeleteGroup, DeleteRole, DeleteSchedule, DeleteSchema, DeleteTopic, SetQuota,
    TopicRecord,
};
use weft_proto::v1::Quota;

use super::manifest::{Definition, Manifest, ObjectId};
use super::resource::{GROUPS, HANDLERS, QUOTAS, ROLES, SCHEDULES, SCHEMAS, SERVICES, TOPICS};

/// The metadata key of instances that Kubernetes discovery has registered. Annotations define their service.
const KUBERNETES_ORIGIN: &str = "weft.dev/kubernetes";

/// The settings of `--prune`.
#[derive(Clone, Debug, Default)]
pub(super) struct PruneRules {
    pub(super) deletes_topics: bool,
    /// Whether roles and grants may be deleted, although they belong to no namespace.
    pub(super) includes_roles: bool,
    /// The groups that have connected consumers.
    pub(super) consumed_groups: BTreeSet<ObjectId>,
    /// The topics for which a Kafka group with members has offsets.
    pub(super) kafka_topics: BTreeSet<ObjectId>,
    /// If set, no other objects are deleted, and services stay as they are.
    pub(super) only: Option<BTreeSet<ObjectId>>,
}

/// The result of comparing a registry with the files.
#[derive(Default)]
pub(super) struct Omitted {
    /// In the order in which they must be deleted.
    pub(super) deletions: Vec<(ObjectId, Command)>,
    /// Describes the omitted objects that are kept.
    pub(super) warnings: Vec<String>,
}

/// Returns the objects of `registry` that the files omit. `registry` must already have the files' own changes.
pub(super) fn omitted(manifest: &Manifest, registry: &State, rules: &PruneRules) -> Omitted {
    let mut defined: BTreeSet<ObjectId> = manifest.definitions.iter().map(Definition::id).collect();
    for definition in &manifest.definitions {
        let id = definition.id();
        defined.extend(definition.resource.topic().map(|topic| object(TOPICS, &id.namespace, topic)));
        defined.extend((id.kind == HANDLERS).then(|| ObjectId { kind: GROUPS, ..id.clone() }));
    }
    if let Some(only) = &rules.only {
        for topic in registry.topics_all() {
            let groups = registry.groups_of(TopicId(topic.id)).map(|group| group_object(GROUPS, topic, &group.name));
            defined
                .extend(groups.chain([object(TOPICS, &topic.namespace, &topic.name)]).filter(|id| !only.contains(id)));
        }
    }
    let mut pruner = Pruner { registry, rules, defined, omitted: Omitted::default() };
    for namespace in &manifest.namespaces {
        pruner.prune_events(namespace);
        if rules.only.is_none() {
            registry.services(namespace).for_each(|service| pruner.prune_service(service));
        }
        if manifest.kinds.contains(QUOTAS) && registry.quota(namespace).is_some() {
            let quota = Some(Quota { namespace: namespace.clone(), ..Quota::default() });
            pruner.delete(object(QUOTAS, namespace, ""), Command::SetQuota(SetQuota { quota }));
        }
    }
    if rules.includes_roles && (manifest.kinds.contains(ROLES) || rules.only.is_some()) {
        for role in registry.roles().filter(|role| role.name != ADMIN) {
            let id = object(ROLES, "", &role.name);
            let is_in_scope = manifest.namespaces.is_empty()
                || role.namespaces.iter().all(|namespace| manifest.namespaces.contains(namespace));
            if is_in_scope || rules.only.is_some() {
                pruner.delete(id, Command::DeleteRole(DeleteRole { name: role.name.clone() }));
            } else if !pruner.defined.contains(&id) {
                pruner.keep(&id, "it applies to namespaces that the files do not name");
            }
        }
    }
    pruner.omitted
}

fn object(kind: &'static str, namespace: &str, name: &str) -> ObjectId {
    ObjectId { kind, namespace: namespace.to_owned(), name: name.to_owned() }
}

/// Returns the ID of a group or of its handler.
pub(super) fn group_object(kind: &'static str, topic: &TopicRecord, group: &str) -> ObjectId {
    object(kind, &topic.namespace, &format!("{}/{group}", topic.name))
}

struct Pruner<'a> {
    registry: &'a State,
    rules: &'a PruneRules,
    /// The objects that the files define or depend on.
    defined: BTreeSet<ObjectId>,
    omitted: Omitted,
}

impl Pruner<'_> {
    /// Plans a deletion, unless the files need the object.
    fn delete(&mut self, id: ObjectId, command: Command) {
        if !self.defined.contains(&id) && self.rules.only.as_ref().is_none_or(|only| only.contains(&id)) {
            self.omitted.deletions.push((id, command));
        }
    }

    fn keep(&mut self, id: &ObjectId, reason: &str) {
        let source = if self.rules.only.is_some() { "spec" } else { "files" };
        self.omitted.warnings.push(format!("{id}: it is not in the {source}, but is kept: {reason}"));
    }

    fn prune_events(&mut self, namespace: &str) {
        let registry = self.registry;
        for schedule in registry.schedules(namespace).filter_map(|record| record.schedule.as_ref()) {
            let command = DeleteSchedule { namespace: namespace.to_owned(), name: schedule.name.clone() };
            self.delete(object(SCHEDULES, namespace, &schedule.name), Command::DeleteSchedule(command));
        }
        for topic in registry.topics(namespace) {
            for group in registry.groups_of(TopicId(topic.id)).filter(|group| group.handler.is_some()) {
                let unbind = BindHandler { topic: topic.id, group: group.name.clone(), ..BindHandler::default() };
                self.delete(group_object(HANDLERS, topic, &group.name), Command::BindHandler(unbind));
            }
        }

        let dead_letters = self.dead_letters(namespace);
        for topic in registry.topics(namespace).filter(|topic| !is_call_topic(&topic.name)) {
            let id = object(TOPICS, namespace, &topic.name);
            if self.defined.contains(&id) {
                self.prune_contents(topic, &dead_letters);
            } else if dead_letters.contains(&id) {
                // Weft has created it for a group that remains.
            } else if !self.rules.deletes_topics {
                self.keep(&id, "add --delete-topics to delete it with its events, schema and groups");
            } else if self.is_consumed(topic) {
                self.keep(&id, "it has connected consumers");
            } else {
                self.prune_contents(topic, &dead_letters);
                let command = DeleteTopic { namespace: namespace.to_owned(), name: topic.name.clone(), id: None };
                self.delete(id, Command::DeleteTopic(command));
            }
        }
    }

    fn is_consumed(&self, topic: &TopicRecord) -> bool {
        let mut groups = self.registry.groups_of(TopicId(topic.id));
        self.rules.kafka_topics.contains(&object(TOPICS, &topic.namespace, &topic.name))
            || groups.any(|group| self.rules.consumed_groups.contains(&group_object(GROUPS, topic, &group.name)))
    }

    /// Returns the dead-letter and result topics of the groups that remain, and the groups that track their resolved events.
    fn dead_letters(&self, namespace: &str) -> BTreeSet<ObjectId> {
        let mut found = BTreeSet::new();
        for topic in self.registry.topics(namespace) {
            let is_kept_whole = !self.defined.contains(&object(TOPICS, namespace, &topic.name))
                && (!self.rules.deletes_topics || self.is_consumed(topic));
            for group in self.registry.groups_of(TopicId(topic.id)) {
                let id = group_object(GROUPS, topic, &group.name);
                if is_kept_whole || self.defined.contains(&id) || self.rules.consumed_groups.contains(&id) {
                    let name = dead_letter_topic(&topic.name, group);
                    found.insert(object(GROUPS, namespace, &format!("{name}/{}", group.name)));
                    found.insert(object(TOPICS, namespace, &name));
                    found.insert(object(TOPICS, namespace, &results_topic(&topic.name, &group.name)));
                }
            }
        }
        found
    }

    /// Prunes a topic's groups and schema.
    fn prune_contents(&mut self, topic: &TopicRecord, dead_letters: &BTreeSet<ObjectId>) {
        let registry = self.registry;
        for group in registry.groups_of(TopicId(topic.id)) {
            let id = group_object(GROUPS, topic, &group.name);
            if self.rules.consumed_groups.contains(&id) && !self.defined.contains(&id) {
                self.keep(&id, "it has connected consumers");
            } else if !dead_letters.contains(&id) {
                self.delete(id, Command::DeleteGroup(DeleteGroup { topic: topic.id, name: group.name.clone() }));
            }
        }
        if registry.schema_of(TopicId(topic.id)).is_some() {
            let command = Command::DeleteSchema(DeleteSchema { topic: topic.id });
            self.delete(object(SCHEMAS, &topic.namespace, &topic.name), command);
        }
    }

    /// Resets a service's settings, which deletes it if it has no instances. Instances are never deregistered, and keep the routes
    /// and descriptors that their deployment has defined.
    fn prune_service(&mut self, service: &Service) {
        let record = service.record();
        let mut instances = self.registry.instances_of(service).peekable();
        let has_instances = instances.peek().is_some();
        let is_discovered = instances.any(|instance| instance.metadata.contains_key(KUBERNETES_ORIGIN));
        let has_settings = record.retained || ServiceSettings::of(record) != ServiceSettings::default();
        if is_discovered || (has_instances && !has_settings) {
            return;
        }
        let reset = ConfigureService { set_descriptors: !has_instances, ..ServiceSettings::default().command(record) };
        let id = object(SERVICES, &record.namespace, &record.name);
        if has_instances && !self.defined.contains(&id) {
            self.omitted.warnings.push(format!("{id}: it has instances, so only its settings are deleted"));
        }
        self.delete(id, Command::ConfigureService(reset));
    }
}
