//! The manifest of a backup: two lines of JSON, a summary and the full contents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_proto::v1::Retention;

use crate::error::Error;
use crate::format::credentials::Credentials;
use crate::format::object::{Object, sha256};

/// The newest format that this version reads. It is only written for backups with trial roles.
const FORMAT: u32 = 4;
/// The format of backups with objects that have gaps.
const RELEASE_4_FORMAT: u32 = 3;
/// The format of backups with settings that release 2 would drop unnoticed.
const RELEASE_3_FORMAT: u32 = 2;
/// The format of all other backups. Fields with a serde default were added after release 2, which ignores them.
const RELEASE_2_FORMAT: u32 = 1;

/// Maximum size of the summary line.
pub(crate) const HEAD_BYTES_MAX: u64 = 4 << 10;

/// The summary of a backup, which is the first line of its manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    pub(crate) format: u32,
    /// The backup's ID.
    pub id: String,
    /// The creation time, as Unix time in milliseconds.
    pub created_ms: u64,
    /// When its positions and definitions had been read, as Unix time in milliseconds. Release 5 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) snapshot_ms: Option<u64>,
    /// The Weft version that created it.
    pub version: String,
    /// The source cluster's ID, in hex.
    pub cluster: String,
    /// The number of topics.
    pub topics: usize,
    /// The number of events.
    pub events: u64,
    /// The size of the events, including objects that are shared with earlier backups.
    pub bytes: u64,
    /// Whether it lacks events of which the cluster had no intact copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_losses: bool,
    /// The ID of the cluster that had taken over from the source, in hex. The backup lacks everything since that switch or fence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// The SHA-256 of the manifest's second line.
    pub(crate) sha256: String,
}

/// Everything in a backup except the events. Definitions are API messages in JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) topics: Vec<Topic>,
    /// Absent in a backup of selected topics.
    pub(crate) cluster: Option<Cluster>,
}

/// The metadata that belongs to no topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cluster {
    /// `weft.v1.Service`
    pub(crate) services: Vec<Value>,
    /// `weft.v1.Role`
    pub(crate) roles: Vec<Value>,
    /// `weft.v1.Grant`
    pub(crate) grants: Vec<Value>,
    /// `weft.v1.ConfigureServiceRequest`, for each of the services that is registered with descriptors.
    #[serde(default)]
    pub(crate) descriptors: Vec<Value>,
    /// `weft.v1.Quota`
    #[serde(default)]
    pub(crate) quotas: Vec<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) credentials: Option<Credentials>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Topic {
    pub(crate) id: u32,
    /// The IDs that it had before earlier restores, newest first.
    #[serde(default)]
    pub(crate) former_ids: Vec<u32>,
    /// `weft.v1.OffsetHistory`
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) histories: Vec<Value>,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// `weft.v1.Topic`
    pub(crate) settings: Value,
    /// `weft.v1.Schema`, the oldest first.
    pub(crate) schemas: Vec<Value>,
    pub(crate) groups: Vec<Group>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kafka_groups: KafkaOffsets,
    /// `weft.v1.Schedule`
    pub(crate) schedules: Vec<Value>,
    /// The progress of its schedules, by name.
    #[serde(default)]
    pub(crate) ticks: BTreeMap<String, Ticks>,
    /// Indexed by partition number.
    pub(crate) partitions: Vec<Partition>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Group {
    /// `weft.v1.Group`
    pub(crate) settings: Value,
    /// `weft.v1.GroupCursor`
    pub(crate) cursors: Vec<Value>,
    /// `weft.v1.Handler`
    pub(crate) handler: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Partition {
    /// The offset after its last event.
    pub(crate) end: u64,
    /// The log's end, if records of aborted or open transactions follow the last event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_end: Option<u64>,
    pub(crate) objects: Vec<Object>,
    /// The first retained offset. The first object can start below it, or above it after compaction.
    #[serde(default)]
    pub(crate) start: Option<u64>,
    /// Its delayed events.
    #[serde(default)]
    pub(crate) delayed: Vec<Object>,
    /// The numbers of the delayed events that a restore omits, because it has added their deliveries from a later backup.
    #[serde(skip)]
    pub(crate) delivered: BTreeSet<u64>,
    /// The delayed events that a restore adds from a later backup.
    #[serde(skip)]
    pub(crate) later_delayed: Vec<SelectedEvents>,
    /// The offsets of acked events that await redelivery, by the ID of their group.
    #[serde(default)]
    pub(crate) redeliveries: BTreeMap<u32, Vec<u64>>,
    /// The start and end of each range of offsets that was omitted because no replica had an intact copy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lost: BTreeMap<u64, u64>,
    /// Like `lost`, for the tickets of delayed events.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lost_tickets: BTreeMap<u64, u64>,
}

/// Some events of an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SelectedEvents {
    /// The directory of the topic's events, or of its delayed events.
    pub(crate) directory: String,
    pub(crate) object: Object,
    /// Their offsets, or their numbers if they are delayed.
    pub(crate) numbers: BTreeSet<u64>,
}

/// The offsets that Kafka groups have committed for one topic, by group ID.
pub type KafkaOffsets = BTreeMap<String, Vec<KafkaOffset>>;

/// A Kafka group's position in one partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KafkaOffset {
    /// The partition's index.
    pub partition: u32,
    /// The next offset that the group reads.
    pub offset: u64,
    /// The text that was committed with it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
}

/// The ticks that a schedule has published.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ticks {
    pub(crate) partition: u32,
    pub(crate) count: u64,
    /// The time of the last one, as Unix time in milliseconds.
    pub(crate) last_ms: i64,
}

impl Partition {
    pub(crate) fn has_delayed(&self) -> bool {
        !self.delayed.is_empty() || !self.later_delayed.is_empty()
    }

    /// Returns the end offset after a restore that keeps the offsets.
    pub(crate) fn restored_end(&self) -> u64 {
        self.log_end.unwrap_or_else(|| self.objects.last().map_or(self.end, |last| last.end))
    }

    /// Returns the first retained offset.
    ///
    /// Release 2 did not record it. If compaction is the topic's only retention rule, the partition starts at 0. Otherwise it starts at
    /// its first event, or at `lowest_cursor` if a group is before that: retention would have moved the group, so compaction made the gap.
    pub(crate) fn first_offset(&self, retention: &Retention, lowest_cursor: Option<u64>) -> u64 {
        let Some(first) = self.objects.first() else { return self.end };
        let trims = retention.age_ms() > 0 || retention.partition_bytes() > 0 || retention.acked();
        self.start.unwrap_or(if retention.compacted() && !trims {
            0
        } else {
            first.first.min(lowest_cursor.unwrap_or(u64::MAX))
        })
    }
}

impl Topic {
    /// Returns `NAMESPACE/NAME`.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Describes each range of events that the backup omits because they were lost.
    pub(crate) fn losses(&self) -> Vec<String> {
        let mut losses = Vec::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            for (kind, ranges) in
                [("offsets", &partition.lost), ("the delayed events with tickets", &partition.lost_tickets)]
            {
                losses.extend(ranges.iter().map(|(start, end)| {
                    format!(
                        "{kind} {start} to {} of partition {index} of topic {}, of which no replica had an intact copy",
                        end.saturating_sub(1),
                        self.name
                    )
                }));
            }
        }
        losses
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = (usize, &Object)> {
        let each = self.partitions.iter().enumerate();
        each.flat_map(|(index, partition)| partition.objects.iter().map(move |object| (index, object)))
    }

    pub(crate) fn delayed_objects(&self) -> impl Iterator<Item = (usize, &Object)> {
        let each = self.partitions.iter().enumerate();
        each.flat_map(|(index, partition)| partition.delayed.iter().map(move |object| (index, object)))
    }
}

impl Cluster {
    pub(crate) fn has_trial_roles(&self) -> bool {
        self.roles.iter().any(|role| role.get("trial").is_some())
    }
}

impl Manifest {
    /// Returns the summary and the encoded manifest.
    pub(crate) fn write(
        &self,
        id: &str,
        created_ms: u64,
        snapshot_ms: u64,
        cluster: &str,
        successor: Option<String>,
    ) -> (BackupSummary, Vec<u8>) {
        let body = serde_json::to_string(self).expect("it has a JSON form");
        let objects = || self.topics.iter().flat_map(Topic::objects).map(|(_, object)| object);
        let head = BackupSummary {
            format: self.format(),
            id: id.to_owned(),
            created_ms,
            snapshot_ms: Some(snapshot_ms),
            version: weft_common::version().to_owned(),
            cluster: cluster.to_owned(),
            topics: self.topics.len(),
            events: objects().map(Object::events).sum(),
            bytes: objects().map(|object| object.bytes).sum(),
            has_losses: self.topics.iter().any(|topic| !topic.losses().is_empty()),
            successor,
            sha256: sha256(body.as_bytes()),
        };
        let line = serde_json::to_string(&head).expect("it has a JSON form");
        (head, format!("{line}\n{body}\n").into_bytes())
    }

    /// Returns a warning if a mirror was writing topics of the backup `id`.
    pub(crate) fn standby_warning(&self, id: &str) -> Option<String> {
        let mirror = self.topics.iter().find_map(|topic| topic.settings.get("mirror"))?;
        Some(format!(
            "backup {id} is of a standby, and lacks the groups, delayed events, schedules, handlers and services of mirror {mirror}"
        ))
    }

    /// Returns the oldest format that holds this manifest. A role that lost `methods` or `trial` would permit more than before.
    fn format(&self) -> u32 {
        let any_has = |messages: &[Value], field: &str| messages.iter().any(|message| message.get(field).is_some());
        let is_newer = |cluster: &Cluster| any_has(&cluster.roles, "methods") || any_has(&cluster.services, "policies");
        if self.cluster.as_ref().is_some_and(Cluster::has_trial_roles) {
            return FORMAT;
        }
        if self.topics.iter().flat_map(Topic::objects).any(|(_, object)| object.missing > 0) {
            return RELEASE_4_FORMAT;
        }
        if self.cluster.as_ref().is_some_and(is_newer) { RELEASE_3_FORMAT } else { RELEASE_2_FORMAT }
    }

    /// Parses a manifest and checks its hash.
    ///
    /// # Errors
    /// `Damaged` if the second line is corrupt. See also [`BackupSummary::read`].
    pub(crate) fn read(id: &str, text: &[u8]) -> Result<(BackupSummary, Manifest), Error> {
        let head = BackupSummary::read(id, text)?;
        let damaged = |why: String| Error::Damaged(format!("the manifest of backup {id} is corrupt: {why}"));
        let body = text.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default().trim_ascii_end();
        if sha256(body) != head.sha256 {
            return Err(damaged("SHA-256 mismatch".to_owned()));
        }
        let manifest = serde_json::from_slice(body).map_err(|error| damaged(error.to_string()))?;
        Ok((head, manifest))
    }
}

impl BackupSummary {
    /// Returns a warning if the cluster had been replaced before the backup.
    pub fn retirement_warning(&self) -> Option<String> {
        let BackupSummary { id, cluster, successor, .. } = self;
        let successor = successor.as_ref()?;
        Some(format!(
            "backup {id} is of the retired cluster {cluster}, and can lack everything since cluster {successor} took over"
        ))
    }

    /// Reads the first line of a manifest.
    ///
    /// # Errors
    /// `Refused` if the format is newer than this version supports, and `Damaged` if the line is corrupt.
    pub(crate) fn read(id: &str, text: &[u8]) -> Result<BackupSummary, Error> {
        #[derive(Deserialize)]
        struct Form {
            format: u32,
            #[serde(default)]
            version: String,
        }
        let damaged = |error: serde_json::Error| {
            Error::Damaged(format!("the manifest of backup {id} is corrupt: its first line is not readable: {error}"))
        };
        let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let Form { format, version } = serde_json::from_slice(line).map_err(damaged)?;
        if format > FORMAT {
            let message = format!(
                "backup {id} was created by Weft {version} in format {format}; this version ({}) reads format {FORMAT}: \
             use that version of `weft` or a newer one",
                weft_common::version()
            );
            return Err(Error::Refused(message));
        }
        serde_json::from_slice(line).map_err(damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        let object = |first, end| Object {
            first,
            end,
            term: 1,
            index: end,
            bytes: 100,
            sha256: "ab".into(),
            ..Object::default()
        };
        let partitions = vec![
            Partition { end: 20, objects: vec![object(0, 10), object(10, 20)], ..Partition::default() },
            Partition { end: 5, objects: vec![object(3, 5)], ..Partition::default() },
        ];
        let topic = Topic { id: 3, namespace: "default".into(), name: "orders".into(), partitions, ..Topic::default() };
        Manifest { topics: vec![topic], cluster: None }
    }

    #[test]
    fn manifest_round_trips_and_detects_corruption() {
        let (head, text) = manifest().write("b1", 5, 6, "c0ffee", None);
        assert_eq!((head.topics, head.events, head.bytes), (1, 22, 300));
        let first = text.iter().position(|byte| *byte == b'\n').expect("two lines");
        assert!((first as u64) < HEAD_BYTES_MAX);
        assert_eq!(BackupSummary::read("b1", &text[..first]).expect("its beginning is enough"), head);
        assert_eq!(Manifest::read("b1", &text).expect("it is whole"), (head, manifest()));
        for index in first + 1..text.len() - 1 {
            let mut damaged = text.clone();
            damaged[index] ^= 1;
            assert!(matches!(Manifest::read("b1", &damaged), Err(Error::Damaged(_))), "byte {index}");
        }
        assert!(matches!(Manifest::read("b1", b""), Err(Error::Damaged(_))));
    }

    #[test]
    fn infers_the_start_of_a_partition_from_release_2() {
        let read = |json: &str| serde_json::from_str::<Partition>(json).expect("a partition");
        let objects = r#""objects":[{"first":40,"end":50,"term":1,"index":9,"bytes":1,"sha256":""}]"#;
        let compacted = Retention { compacted: Some(true), ..Retention::default() };
        let both = Retention { age_ms: Some(1_000), ..compacted };
        let old = read(&format!(r#"{{"end":50,{objects}}}"#));
        assert_eq!([Retention::default(), compacted, both].map(|it| old.first_offset(&it, None)), [40, 0, 40]);
        assert_eq!([30, 45].map(|cursor| old.first_offset(&both, Some(cursor))), [30, 40]);
        assert_eq!(read(r#"{"end":50,"objects":[]}"#).first_offset(&both, None), 50);
        assert_eq!(read(&format!(r#"{{"end":50,"start":45,{objects}}}"#)).first_offset(&compacted, None), 45);
    }

    #[test]
    fn only_settings_that_release_2_lacks_raise_the_format() {
        use weft_proto::v1::{Policy, Role, Service};

        use crate::format::message::write;

        let format = |methods: Vec<String>, policies: Vec<Policy>| {
            let roles = vec![write(&Role { methods, ..Role::default() })];
            let services = vec![write(&Service { policies, ..Service::default() })];
            let cluster = Some(Cluster { roles, services, ..Cluster::default() });
            Manifest { cluster, ..manifest() }.write("b1", 5, 6, "c0ffee", None).0.format
        };
        assert_eq!(format(Vec::new(), Vec::new()), 1);
        assert_eq!(format(vec!["Get".into()], Vec::new()), 2);
        assert_eq!(format(Vec::new(), vec![Policy::default()]), 2);

        let roles = vec![write(&Role { trial: true, ..Role::default() })];
        let cluster = Some(Cluster { roles, ..Cluster::default() });
        assert_eq!(Manifest { cluster, ..manifest() }.write("b1", 5, 6, "c0ffee", None).0.format, 4);
    }

    #[test]
    fn an_object_with_gaps_raises_the_format() {
        let mut manifest = manifest();
        manifest.topics[0].partitions[0].objects[0].missing = 4;
        let (head, text) = manifest.write("b1", 5, 6, "c0ffee", None);
        assert_eq!((head.format, head.events), (3, 18));
        assert_eq!(String::from_utf8_lossy(&text).matches(r#""missing":"#).count(), 1);
    }

    #[test]
    fn losses_are_optional_and_have_a_fixed_form() {
        let mut manifest = manifest();
        assert!(!String::from_utf8_lossy(&manifest.write("b1", 5, 5, "c0ffee", None).1).contains("los"));
        manifest.topics[0].partitions[1].lost.insert(1, 3);
        manifest.topics[0].partitions[1].lost_tickets.insert(7, 8);
        let (head, text) = manifest.write("b1", 5, 5, "c0ffee", None);
        let json = String::from_utf8_lossy(&text);
        assert!(json.contains(r#""has_losses":true"#) && json.contains(r#""lost":{"1":3},"lost_tickets":{"7":8}"#));
        assert_eq!(head.format, 1);
        assert_eq!(Manifest::read("b1", &text).expect("it is whole"), (head, manifest));
    }

    #[test]
    fn kafka_groups_are_optional_and_have_a_fixed_form() {
        let mut topic = serde_json::to_value(&manifest().topics[0]).expect("it has a JSON form");
        assert_eq!(topic.get("kafka_groups"), None);
        topic["kafka_groups"] = serde_json::json!({"a \"b\"": [{"partition": 0, "offset": 7}, {"partition": 1, "offset": 4, "metadata": "m"}]});
        let read: Topic = serde_json::from_value(topic.clone()).expect("a topic");
        assert_eq!(read.kafka_groups["a \"b\""][1], KafkaOffset { partition: 1, offset: 4, metadata: "m".into() });
        assert_eq!(serde_json::to_value(&read).expect("it has a JSON form"), topic);
    }

    #[test]
    fn the_snapshot_time_is_optional_and_has_a_fixed_form() {
        let line = r#"{"format":1,"id":"b1","created_ms":5,"snapshot_ms":6,"version":"0.6.0","cluster":"c0ffee","topics":0,"events":0,"bytes":0,"sha256":""}"#;
        let head = BackupSummary::read("b1", line.as_bytes()).expect("a summary");
        assert_eq!(head.snapshot_ms, Some(6));
        assert_eq!(serde_json::to_string(&head).expect("it has a JSON form"), line);
        let release_5 = line.replace(r#""snapshot_ms":6,"#, "");
        assert_eq!(BackupSummary::read("b1", release_5.as_bytes()).expect("a summary").snapshot_ms, None);
    }

    #[test]
    fn newer_format_is_not_reported_as_corruption() {
        let newer = br#"{"format":5,"version":"9.1.0","what":"else"}"#;
        let refused = Manifest::read("b1", newer).expect_err("it is newer");
        assert!(matches!(&refused, Error::Refused(why) if why.contains("Weft 9.1.0")), "{refused}");
    }
}
