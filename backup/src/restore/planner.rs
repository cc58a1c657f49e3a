//! Plans a restore, and validates it before anything is changed.

use std::collections::{BTreeMap, BTreeSet};

use weft_common::Feature;
use weft_common::call_topics::holds_calls;
use weft_proto::v1;
use weft_sdk::{Client, ErrorCode, TopicDescription};

use super::pause::{self, PausedWork};
use super::plan::{Method, TopicRestore};
use super::revocations::add_later_revocations;
use super::selection::Selection;
use super::{RestoreOptions, events, exact, retention};
use crate::backups::verify::{CorruptObject, Objects};
use crate::callbacks::Progress;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::Cluster;
use crate::format::message::read;
use crate::format::object::sha256;
use crate::source::reader::describe_fully;
use crate::store::location::BackupLocation;
use crate::store::paths;

/// The topics and metadata to restore.
pub(super) struct RestorePlan {
    pub(super) backup: String,
    /// The backup's ID, with the time of `--until`. Only a restore with the same identity can resume this one.
    pub(super) identity: String,
    pub(super) targets: Vec<TopicRestore>,
    /// The metadata that belongs to no topic, if it is to be restored.
    pub(super) cluster: Option<Cluster>,
    pub(super) paused: Vec<PausedWork>,
    pub(super) warnings: Vec<String>,
}

impl RestorePlan {
    pub(super) async fn make(
        client: &Client,
        location: &BackupLocation,
        options: &RestoreOptions,
    ) -> Result<RestorePlan, Error> {
        let status = client.cluster().status().await?;
        let mut warnings = Vec::new();
        let Selection { head, mut topics, mut cluster } =
            Selection::read(client, location, options, &status, &mut warnings).await?;
        let backup = head.id.clone();
        let identity = options.until_ms.map_or(backup.clone(), |until_ms| format!("{backup}.{until_ms}"));
        let mut paused = Vec::new();
        if options.paused && !options.is_copy() {
            paused = pause::in_definitions(topics.values_mut())?;
        }

        // Only administrators of the cluster may list quotas. Others learn of them when a topic is rejected.
        let quotas = match client.access().quotas().await {
            Err(error) if error.code() == ErrorCode::PermissionDenied => None,
            quotas => Some(quotas?),
        };
        let method = choose_method(options, quotas.is_some(), &mut warnings);
        if let Some(cluster) = &mut cluster
            && let Some(mut credentials) =
                cluster.credentials.take().filter(|it| !options.no_credentials && *it != Default::default())
        {
            if quotas.is_some() {
                add_later_revocations(&mut credentials, location, &head).await?;
                cluster.credentials = Some(credentials);
            } else {
                warnings.push("credentials were not restored: that requires the admin role".to_owned());
            }
        }

        let mut targets = Vec::new();
        for ((namespace, name), source) in topics {
            let directory = paths::topic(&head.cluster, source.id);
            let mut settings: v1::Topic = read(&source.settings).map_err(Error::Damaged)?;
            settings.retention = retention::policy(settings.retention, options);
            // Events can be larger than a lowered limit, so that is restored after them.
            settings.event_bytes_max = settings.event_bytes_max.max(settings.event_bytes_peak);
            let source_id = source_id(&identity, &directory);
            let client = client.in_namespace(&namespace);
            targets.push(TopicRestore { client, name, source, directory, settings, source_id, method, exists: false });
        }
        let present = if method == Method::Exact { Some(topic_names(client).await?) } else { None };
        if cluster.is_some() && !options.allows_own_topics {
            check_unused(client, &status, &head.cluster, &targets).await?;
        }
        let restoring = if method == Method::Exact { super::topics::restoring(client).await? } else { BTreeSet::new() };
        let later_events = match options.append {
            true => LaterEvents::Any,
            false if targets.iter().any(|target| restoring.contains(&target.full_name())) => LaterEvents::AfterBackup,
            false => LaterEvents::None,
        };
        let checks = targets.iter().map(|target| {
            let may_exist = present.as_ref().is_none_or(|present| present.contains(&target.full_name()));
            check_target(target, location, &identity, later_events, may_exist)
        });
        let existing = try_all(checks).await?;
        let mut new = BTreeMap::<String, usize>::new();
        for (target, exists) in targets.iter_mut().zip(existing) {
            target.exists = exists;
            if !exists {
                *new.entry(target.client.namespace().to_owned()).or_default() += 1;
            }
        }
        let has_finished = later_events == LaterEvents::None
            && method == Method::Exact
            && status.feature_level >= Feature::ReadOnlyRestores.level()
            && new.is_empty()
            && try_all(targets.iter().map(has_events)).await?.contains(&true);
        if let Some(cluster) = &mut cluster
            && has_finished
            && !options.allows_own_topics
        {
            // A rehearsal can have omitted the credentials, and revoked ones stay revoked.
            *cluster = Cluster { credentials: cluster.credentials.take(), ..Cluster::default() };
            targets.iter_mut().flat_map(|target| &mut target.source.groups).for_each(|group| group.handler = None);
            warnings.push(
                "an earlier attempt has finished, so roles, grants, services and handlers stay as they are; \
                 --allow-own-topics restores them again"
                    .to_owned(),
            );
        }
        within_quotas(client, quotas.unwrap_or_default(), &new).await?;
        Ok(RestorePlan { backup, identity, targets, cluster, paused, warnings })
    }

    /// Reads and checks every object that will be restored.
    pub(super) async fn verify(&self, location: &BackupLocation, progress: &Progress) -> Result<(), Error> {
        let mut objects = Objects::default();
        for target in &self.targets {
            objects.add(&target.source, &target.directory, &self.backup);
        }
        let damaged = objects.damaged(location, progress).await?;
        let Some((CorruptObject { path, why, events, .. }, more)) = damaged.split_first() else { return Ok(()) };
        let message = format!(
            "{path} is corrupt, and {} more in backup {}: {why}; it has {events}. Nothing was changed: `weft backup \
             verify` lists them; restore another backup, or other topics with --topic",
            more.len(),
            self.backup,
        );
        Err(Error::Damaged(message))
    }
}

async fn has_events(target: &TopicRestore) -> Result<bool, Error> {
    let described = describe_fully(&target.client, &target.name).await?;
    Ok(described.partitions.iter().any(|partition| partition.end_offset() > 0))
}

/// Returns the best method that the caller's permissions allow, and warns if offsets cannot be kept.
fn choose_method(options: &RestoreOptions, is_admin: bool, warnings: &mut Vec<String>) -> Method {
    if options.append {
        return Method::Republish;
    }
    if !is_admin {
        warnings.push(
            "each topic was restored without its original log times, and without the gaps in its offsets: keeping them \
             requires the admin role"
                .to_owned(),
        );
        return Method::Republish;
    }
    Method::Exact
}

fn source_id(backup: &str, directory: &str) -> u64 {
    let hash = sha256(format!("{backup}/{directory}").as_bytes());
    u64::from_str_radix(&hash[..16], 16).expect("a SHA-256 has 64 hexadecimal digits")
}

/// Checks that the namespaces' quotas allow this many new topics.
async fn within_quotas(client: &Client, quotas: Vec<v1::Quota>, new: &BTreeMap<String, usize>) -> Result<(), Error> {
    for quota in quotas {
        let namespace = &*quota.namespace;
        let max = quota.topics_max as usize;
        let Some(new) = new.get(namespace).filter(|_| max > 0) else { continue };
        let has = client.in_namespace(namespace).topics().list().await?.len();
        if has + new > max {
            return Err(Error::Refused(format!(
                "namespace {namespace} has a topic quota of {max}, with {has} in use, and the restore needs {new} more: \
             raise the quota (`weft namespace quota set`), or restore fewer with --topic"
            )));
        }
    }
    Ok(())
}

/// Returns `NAMESPACE/NAME` of all topics, which saves a request per topic. Only an administrator is sure to see them all.
async fn topic_names(client: &Client) -> Result<BTreeSet<String>, Error> {
    let topics = client.in_namespace("*").topics().list().await?;
    Ok(topics.iter().map(|topic| format!("{}/{}", topic.namespace, topic.name)).collect())
}

/// Checks that a cluster is not in use, because a full restore changes its roles and credentials, and cannot undo that.
async fn check_unused(
    client: &Client,
    status: &v1::ClusterStatus,
    source_cluster: &str,
    targets: &[TopicRestore],
) -> Result<(), Error> {
    let mut own = topic_names(client).await?;
    own.remove(&format!("default/{}", status.audit_topic));
    for target in targets {
        own.remove(&target.full_name());
    }
    // The handlers and services of an earlier attempt can have created these.
    own.retain(|name| !name.ends_with(".parked") && !holds_calls(name));

    let problem = if format!("{:016x}", status.cluster_id) == source_cluster {
        "is the backup's source".to_owned()
    } else if let Some(mirror) = status.mirrors.iter().find(|it| it.phase() != v1::MirrorPhase::Promoted) {
        format!("is the standby of mirror {}", mirror.name)
    } else if let Some(name) = own.first() {
        format!("has its own topics, such as {name}")
    } else {
        return Ok(());
    };
    Err(Error::Refused(format!(
        "the cluster {problem}, and a full restore would change its roles and credentials; check --server, restore \
         single topics with --topic, or pass --allow-own-topics"
    )))
}

/// The events that an existing topic may have besides those of the backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LaterEvents {
    None,
    /// The restore was interrupted, and keys may have expired since.
    AfterBackup,
    /// The restore appends.
    Any,
}

/// Checks that a topic can be restored. Returns whether it exists already.
async fn check_target(
    target: &TopicRestore,
    location: &BackupLocation,
    identity: &str,
    later_events: LaterEvents,
    may_exist: bool,
) -> Result<bool, Error> {
    check_objects_exist(target, location).await?;
    if !may_exist {
        return Ok(false);
    }
    match describe_fully(&target.client, &target.name).await {
        Ok(described) => check_existing_topic(target, &described, identity, later_events).await.map(|()| true),
        Err(Error::Cluster(error)) if error.code() == ErrorCode::UnknownTopic => Ok(false),
        Err(error) => Err(error),
    }
}

/// Checks that the location has all of a topic's event objects, with the right sizes.
async fn check_objects_exist(target: &TopicRestore, location: &BackupLocation) -> Result<(), Error> {
    if target.source.objects().next().is_none() {
        return Ok(());
    }
    let held = location.list_objects(&target.directory).await?;
    let is_missing = |(partition, object): &(usize, &crate::format::object::Object)| {
        let held = u32::try_from(*partition).ok().and_then(|partition| held.get(&partition));
        !held.is_some_and(|held| held.contains(object.stored()))
    };
    let mut missing = target.source.objects().filter(is_missing);
    let Some((partition, object)) = missing.next() else { return Ok(()) };
    let message = format!(
        "{} is missing or too short, and {} more of topic {}: `weft backup verify` lists them; restore another \
         backup, or other topics with --topic",
        paths::object(&target.directory, partition, object),
        missing.count(),
        target.source.full_name(),
    );
    Err(Error::Damaged(message))
}

/// Checks that an existing topic can take the events: it is empty, or has only those of an earlier attempt.
async fn check_existing_topic(
    target: &TopicRestore,
    described: &TopicDescription,
    identity: &str,
    later_events: LaterEvents,
) -> Result<(), Error> {
    let append = later_events == LaterEvents::Any;
    let name = target.full_name();
    let partitions = target.source.partitions.len();
    if described.partitions.len() != partitions {
        let message = format!(
            "the partition count of topic {name} is {}, but {partitions} in the backup, so keys would be in the \
             wrong partitions; delete the topic, or restore it under another name with --as or --prefix",
            described.partitions.len()
        );
        return Err(Error::Refused(message));
    }
    let topic = &target.settings;
    // The original may be empty, but a restore would still reset its groups and schedules.
    if !append && described.topic.as_ref().is_some_and(|it| (it.id, it.created_ms) == (topic.id, topic.created_ms)) {
        return Err(Error::Refused(format!(
            "topic {name} is the original that was backed up; check --server, delete the topic, or restore it under \
             another name with --as or --prefix"
        )));
    }
    if described.topic.as_ref().is_some_and(|existing| existing.partitioner != topic.partitioner) {
        return Err(Error::Refused(format!(
            "topic {name} has a different partitioner than in the backup, so keys would be in the wrong partitions; \
             delete the topic, or restore it under another name with --as or --prefix"
        )));
    }
    // Republished events must pass the current limit. Others may be as large as any that the topic has accepted.
    let peak = |topic: &v1::Topic| if target.method == Method::Exact { topic.event_bytes_peak } else { 0 };
    let max = described.topic.as_ref().map_or(0, |topic| topic.event_bytes_max.max(peak(topic)));
    if max < topic.event_bytes_max {
        let message = format!(
            "topic {name} accepts events of up to {max} bytes, but {} in the backup: delete it, or restore under \
             another name with --as or --prefix",
            topic.event_bytes_max
        );
        return Err(Error::Refused(message));
    }
    if append && described.topic.as_ref().is_some_and(|topic| topic.restoring) {
        return Err(Error::Refused(format!(
            "topic {name} has an unfinished restore; repeat that, or delete the topic"
        )));
    }
    if append || described.partitions.iter().all(|partition| partition.end_offset == Some(0)) {
        return Ok(());
    }
    if target.method == Method::Exact {
        return exact::check_resumable(target, described, later_events == LaterEvents::AfterBackup).await;
    }
    let producer = events::producer(target, identity).await?;
    events::stored(target, described, producer.id(), append).await.map(drop)
}
