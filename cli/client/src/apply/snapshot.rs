//! Builds a copy of the registry from the responses of the public API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::{ADMIN, State, is_call_topic, names};
use weft_declarative::handler_record;
use weft_proto::internal::v1::{
    GroupRecord, InstanceRecord, QuotaRecord, RegistryState, ScheduleRecord, SchemaRecord, SchemaVersion,
    ServiceRecord, TopicRecord,
};
use weft_proto::v1::{self, ErrorCode};
use weft_sdk::Client;

use super::manifest::Manifest;
use super::resource::{HANDLERS, QUOTAS, ROLES, SCHEDULES, SCHEMAS, SERVICES, TOPICS, kind_keys};

/// The part of the registry that is read.
pub(super) struct Scope {
    /// Keys of kinds.
    pub(super) kinds: BTreeSet<&'static str>,
    /// Namespaces, or `*` for all.
    pub(super) namespaces: BTreeSet<String>,
    /// For `weft apply`, the namespaces and names of the topics and services to read in full. `None` reads what an export prints.
    pub(super) subjects: Option<BTreeSet<(String, String)>>,
    /// The kinds for which a lack of permission is an error. Only administrators can read roles and quotas.
    pub(super) required: BTreeSet<&'static str>,
    /// Whether all topics and services are read in full, because any of them may be pruned.
    pub(super) prunes: bool,
}

impl Scope {
    /// Returns the scope that planning the files needs.
    pub(super) fn of(manifest: &Manifest, prunes: bool) -> Scope {
        let definitions = || manifest.definitions.iter();
        let namespaced = || definitions().filter(|definition| definition.kind.has_namespace());
        let subjects = namespaced()
            .filter_map(|definition| Some((definition.namespace.clone(), definition.resource.subject()?.to_owned())));
        let mut kinds = manifest.kinds.clone();
        kinds.extend(kind_keys().into_iter().filter(|kind| prunes && ![QUOTAS, ROLES].contains(kind)));
        Scope {
            kinds,
            namespaces: manifest.namespaces.clone(),
            subjects: Some(subjects.collect()),
            required: manifest.kinds.clone(),
            prunes,
        }
    }

    fn is_export(&self) -> bool {
        self.subjects.is_none()
    }

    fn includes(&self, namespace: &str, name: &str) -> bool {
        self.prunes
            || self.subjects.as_ref().is_none_or(|subjects| subjects.contains(&(namespace.to_owned(), name.to_owned())))
    }
}

/// A copy of a part of the registry. Its log time is this machine's time.
pub(super) struct Snapshot {
    pub(super) registry: State,
    pub(super) schedule_interval_ms_min: i64,
    /// Describes the objects that the caller has no permission to read.
    pub(super) omissions: Vec<String>,
}

impl Snapshot {
    pub(super) async fn load(client: &Client, scope: &Scope) -> Result<Snapshot, Failure> {
        let level = client.cluster().status().await?.feature_level;
        let mut loader = Loader { scope, state: empty_registry(level), omissions: Vec::new() };
        for namespace in &scope.namespaces {
            let client = client.in_namespace(namespace);
            if scope.kinds.iter().any(|kind| ![SERVICES, QUOTAS, ROLES].contains(kind)) {
                Box::pin(loader.topics(&client)).await?;
            }
            if scope.kinds.contains(SERVICES) {
                Box::pin(loader.services(&client)).await?;
            }
        }
        if loader.reads(ROLES) {
            Box::pin(loader.roles(client)).await?;
        }
        if loader.reads(QUOTAS) || (loader.reads(TOPICS) && !scope.is_export()) {
            let quotas = loader.for_administrators(QUOTAS, client.access().quotas().await)?.unwrap_or_default();
            let record = |(slot, quota)| QuotaRecord { quota: Some(quota), slot, stored_bytes: 0 };
            loader.state.quotas = (0..).zip(quotas).map(record).collect();
        }
        let mut schedule_interval_ms_min = 0;
        if loader.reads(SCHEDULES) && !scope.is_export() {
            // The caller may have no role in the client's own namespace.
            let client = client.in_namespace(scope.namespaces.first().map_or(client.namespace(), String::as_str));
            schedule_interval_ms_min =
                client.schedules().interval_min().await?.as_millis().try_into().unwrap_or(i64::MAX);
        }

        let registry = State::from_proto(loader.state);
        let registry = registry.map_err(|error| Failure::failed(format!("{error}; run the command again")))?;
        Ok(Snapshot { registry, schedule_interval_ms_min, omissions: loader.omissions })
    }
}

/// Returns a bootstrapped registry without any objects.
pub(super) fn empty_registry(level: u32) -> RegistryState {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    RegistryState {
        cluster_id: 1,
        level,
        shards_total: 1,
        next_topic_id: 1,
        next_group_id: 1,
        next_schedule_id: 1,
        next_instance_id: 1,
        log_time_ms: now.as_millis().try_into().unwrap_or(i64::MAX),
        ..RegistryState::default()
    }
}

fn if_permitted<T>(result: Result<T, weft_sdk::Error>) -> Result<Option<T>, Failure> {
    match result {
        Err(error) if error.code() == ErrorCode::PermissionDenied => Ok(None),
        result => Ok(Some(result?)),
    }
}

struct Loader<'a> {
    scope: &'a Scope,
    state: RegistryState,
    omissions: Vec<String>,
}

/// The IDs of a namespace's topics by name. Objects of topics that were created after the listing are skipped.
type TopicIds = BTreeMap<String, u32>;

impl Loader<'_> {
    fn reads(&self, kind: &str) -> bool {
        self.scope.kinds.contains(kind)
    }

    /// Returns `None` if the caller may not read a kind that is not required.
    fn for_administrators<T>(&mut self, kind: &str, result: Result<T, weft_sdk::Error>) -> Result<Option<T>, Failure> {
        let found = if self.scope.required.contains(kind) { Some(result?) } else { if_permitted(result)? };
        if found.is_none() {
            self.omissions.push(format!("{kind} are omitted: only cluster administrators can read them"));
        }
        Ok(found)
    }

    async fn topics(&mut self, client: &Client) -> Result<(), Failure> {
        let mut namespaces = BTreeMap::<String, TopicIds>::new();
        // The topics of durable calls follow from the settings of their services.
        for topic in client.topics().list().await?.into_iter().filter(|topic| !is_call_topic(&topic.name)) {
            let v1::Topic { id, name, namespace, partitions, event_bytes_max, dedup_window_ms, retention, .. } = topic;
            namespaces.entry(namespace.clone()).or_default().insert(name.clone(), id);
            self.state.next_topic_id = self.state.next_topic_id.max(id.saturating_add(1));
            self.state.topics.push(TopicRecord {
                id,
                namespace,
                name,
                partitions,
                event_bytes_max,
                dedup_window_ms,
                retention,
                partitioner: topic.partitioner,
                earlier_partitions: topic.earlier_partitions,
                kafka_settings: topic.kafka_settings,
                ..TopicRecord::default()
            });
        }
        for (namespace, topics) in &namespaces {
            let client = client.in_namespace(namespace);
            self.groups(&client, topics).await?;
            // A topic's new settings are checked against its schedules.
            if self.reads(SCHEDULES) || (self.reads(TOPICS) && !self.scope.is_export()) {
                self.schedules(&client, topics).await?;
            }
            if self.reads(SCHEMAS) || (self.reads(SCHEDULES) && !self.scope.is_export()) {
                self.schemas(&client, topics).await?;
            }
        }
        Ok(())
    }

    async fn groups(&mut self, client: &Client, topics: &TopicIds) -> Result<(), Failure> {
        let mut handlers = BTreeMap::new();
        if self.reads(HANDLERS) {
            for handler in client.handlers().list(None).await? {
                let v1::Handler { topic, group, service, method, structured, secret_count, skip_handshake, .. } =
                    handler;
                if secret_count > 0 {
                    self.omissions.push(format!(
                        "the secrets of handler {topic}/{group} are omitted; in another cluster, set them with \
                         `weft handler bind --secret-file`"
                    ));
                }
                // A URL whose query is hidden from the caller is not valid, so only the rest is converted.
                let base = service.split('?').next().unwrap_or_default().to_owned();
                let mut record =
                    handler_record(base, method, structured).map_err(|error| Failure::failed(error.message))?;
                record.service = service;
                record.skip_handshake = skip_handshake;
                handlers.insert((topic, group), record);
            }
        }
        for group in client.groups().list(None).await? {
            let Some(topic) = topics.get(&group.topic) else { continue };
            self.state.next_group_id = self.state.next_group_id.max(group.id.saturating_add(1));
            self.state.groups.push(GroupRecord {
                id: group.id,
                topic: *topic,
                handler: handlers.remove(&(group.topic, group.name.clone())),
                name: group.name,
                start: group.start.unsigned_abs(),
                ack_deadline_ms: group.ack_deadline_ms,
                settings: group.settings,
                ..GroupRecord::default()
            });
        }
        Ok(())
    }

    async fn schedules(&mut self, client: &Client, topics: &TopicIds) -> Result<(), Failure> {
        for schedule in client.schedules().list().await? {
            let Some(topic) = topics.get(&schedule.topic) else { continue };
            if schedule.event.is_none() {
                let name = &schedule.name;
                self.omissions
                    .push(format!("schedule {name} is omitted: it has no event, or reading it needs `subscribe`"));
            }
            let id = self.state.next_schedule_id;
            self.state.next_schedule_id += 1;
            self.state.schedules.push(ScheduleRecord {
                id,
                topic: *topic,
                schedule: Some(schedule),
                ..Default::default()
            });
        }
        Ok(())
    }

    async fn schemas(&mut self, client: &Client, topics: &TopicIds) -> Result<(), Failure> {
        for latest in client.schemas().list().await? {
            let topic = topics.get(&latest.topic).filter(|_| self.scope.includes(client.namespace(), &latest.topic));
            let Some(topic) = topic else { continue };
            let first = if self.scope.is_export() { latest.version } else { latest.first_version.max(1) };
            let mut versions = Vec::new();
            for version in first..=latest.version {
                let definition = client.schemas().describe(&latest.topic, Some(version)).await?.definition;
                versions.push(SchemaVersion { id: version.into(), version, definition, created_ms: 0 });
            }
            self.state.schemas.push(SchemaRecord { topic: *topic, compatibility: latest.compatibility, versions });
        }
        Ok(())
    }

    async fn services(&mut self, client: &Client) -> Result<(), Failure> {
        for service in client.services().list().await? {
            let services = client.in_namespace(&service.namespace).services();
            let is_included = self.scope.includes(&service.namespace, &service.name);
            let mut descriptors = Some(bytes::Bytes::new());
            if is_included && service.descriptors_bytes > 0 {
                descriptors = if_permitted(services.descriptors(&service.name).await)?;
            }
            if descriptors.is_none() {
                self.omissions
                    .push(format!("the descriptors of {} are omitted: reading them needs `call`", service.name));
            }
            if is_included && !self.scope.is_export() && service.instances > 0 {
                for v1::Instance { id, address, metadata, thrift, .. } in
                    services.describe(&service.name).await?.instances
                {
                    self.state.next_instance_id = self.state.next_instance_id.max(id.saturating_add(1));
                    self.state.instances.push(InstanceRecord {
                        id,
                        namespace: service.namespace.clone(),
                        service: service.name.clone(),
                        address,
                        metadata,
                        thrift,
                        ..InstanceRecord::default()
                    });
                }
            }
            // The API omits the service's own name from the names of Thrift and HTTP services.
            let own_name = Some(service.name.clone()).filter(|name| !names::is_grpc(name));
            self.state.services.push(ServiceRecord {
                namespace: service.namespace,
                name: service.name,
                grpc_services: own_name.into_iter().chain(service.grpc_services).collect(),
                balance: service.balance,
                idempotent_methods: service.idempotent_methods,
                oneway_methods: service.oneway_methods,
                call_keys: service.call_keys,
                descriptors: descriptors.unwrap_or_default(),
                timeout_ms: service.timeout_ms,
                policies: service.policies,
                retained: service.retained,
                thrift_sessions: service.thrift_sessions,
                ..ServiceRecord::default()
            });
        }
        Ok(())
    }

    async fn roles(&mut self, client: &Client) -> Result<(), Failure> {
        let Some(roles) = self.for_administrators(ROLES, client.access().roles().await)? else { return Ok(()) };
        self.state.roles = roles.into_iter().filter(|role| role.name != ADMIN).collect();
        self.state.grants = client.access().grants().await?;
        Ok(())
    }
}
