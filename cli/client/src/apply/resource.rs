//! The kinds of objects that a file can define, and the interface that each implements.

use std::path::Path;

use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::State;
use weft_declarative::syntax::Text;
use weft_declarative::{Entries, Fields, Section, Setting, SettingError, read_section};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{Error, ErrorCode};

use super::{groups, handlers, quotas, roles, schedules, schemas, services, topics};

/// One entry of a file.
pub(super) trait Resource {
    /// Returns the name that identifies the object within its kind and namespace.
    fn name(&self) -> String;

    /// Returns the topic or service whose details planning needs: its schemas, descriptors or instances.
    fn subject(&self) -> Option<&str> {
        None
    }

    /// Returns the topic that the object is or belongs to.
    fn topic(&self) -> Option<&str> {
        None
    }

    /// Returns the object's settings in the registry, as `weft export` prints them.
    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries>;

    /// Returns the name and the stored value of a setting that is never printed.
    fn secret(&self, _registry: &State, _namespace: &str) -> Option<(&'static str, String)> {
        None
    }

    /// Returns the commands that make the registry match this entry.
    ///
    /// # Errors
    /// The entry is invalid in a way that the registry itself does not check.
    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error>;
}

/// The inputs for planning one entry.
pub(super) struct PlanContext<'a> {
    /// The registry with the changes of all earlier entries.
    pub(super) registry: &'a State,
    /// The entry's namespace or, for a role, that of its document.
    pub(super) namespace: &'a str,
    /// The directory that paths in the file are relative to.
    pub(super) directory: &'a Path,
    pub(super) now: Millis,
    pub(super) schedule_interval_ms_min: i64,
    pub(super) allow_empty_subsets: bool,
    /// Whether grants that the entry omits are revoked.
    pub(super) revokes_grants: bool,
    /// Looks up an environment variable.
    pub(super) environment: &'a dyn Fn(&str) -> Option<String>,
    pub(super) warnings: Vec<String>,
}

impl<'a> PlanContext<'a> {
    /// Returns a topic that the cluster or the file defines.
    pub(super) fn topic(&self, name: &str) -> Result<&'a TopicRecord, Error> {
        self.registry.topic(self.namespace, name).ok_or_else(|| {
            let known: Vec<&str> = self.registry.topics(self.namespace).map(|topic| topic.name.as_str()).collect();
            let remedy = match weft_declarative::nearest_key(name, &known) {
                Some(nearest) => format!("did you mean `{nearest}`?"),
                None => "define it under [[topics]]".to_owned(),
            };
            let name = weft_cluster_registry::registry::names::shown(name);
            weft_api::error(ErrorCode::UnknownTopic, format!("topic {name} does not exist; {remedy}"))
        })
    }
}

pub(super) fn invalid(message: impl Into<String>) -> Error {
    weft_api::error(ErrorCode::InvalidArgument, message)
}

/// A kind of object.
pub(super) struct Kind {
    /// The name of its array of tables, such as "topics".
    pub(super) key: &'static str,
    /// Parses an entry into its namespace and its object. The namespace is empty if the entry names none.
    pub(super) read: fn(&Setting) -> Result<(String, Box<dyn Resource>), SettingError>,
    /// Returns the entries of a namespace.
    pub(super) export: fn(&State, &str) -> Vec<Entries>,
}

impl Kind {
    pub(super) fn has_namespace(&self) -> bool {
        self.key != ROLES
    }
}

pub(super) const TOPICS: &str = "topics";
pub(super) const SCHEMAS: &str = "schemas";
pub(super) const GROUPS: &str = "groups";
pub(super) const SERVICES: &str = "services";
pub(super) const HANDLERS: &str = "handlers";
pub(super) const SCHEDULES: &str = "schedules";
pub(super) const QUOTAS: &str = "quotas";
pub(super) const ROLES: &str = "roles";

/// All kinds, each after those that it depends on. Roles are last, because they can take permissions from the caller.
pub(super) static KINDS: [Kind; 8] = [
    Kind { key: TOPICS, read: read::<topics::TopicEntry>, export: topics::export },
    Kind { key: SCHEMAS, read: read::<schemas::SchemaEntry>, export: schemas::export },
    Kind { key: GROUPS, read: read::<groups::GroupEntry>, export: groups::export },
    Kind { key: SERVICES, read: read::<services::ServiceEntry>, export: services::export },
    Kind { key: HANDLERS, read: read::<handlers::HandlerEntry>, export: handlers::export },
    Kind { key: SCHEDULES, read: read::<schedules::ScheduleEntry>, export: schedules::export },
    Kind { key: QUOTAS, read: read::<quotas::QuotaEntry>, export: quotas::export },
    Kind { key: ROLES, read: read_role, export: roles::export },
];

/// Returns the keys of all kinds.
pub(super) fn kind_keys() -> Vec<&'static str> {
    KINDS.iter().map(|kind| kind.key).collect()
}

#[derive(Clone, Default, PartialEq)]
struct Namespaced<T> {
    namespace: String,
    entry: T,
}

impl<T: Section> Section for Namespaced<T> {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("namespace", &mut self.namespace, &Text);
        self.entry.visit(fields);
    }
}

fn read<T: Section + Resource + 'static>(table: &Setting) -> Result<(String, Box<dyn Resource>), SettingError> {
    let Namespaced::<T> { namespace, entry } = read_section(table)?;
    Ok((namespace, Box::new(entry)))
}

fn read_role(table: &Setting) -> Result<(String, Box<dyn Resource>), SettingError> {
    Ok((String::new(), Box::new(read_section::<roles::RoleEntry>(table)?)))
}
