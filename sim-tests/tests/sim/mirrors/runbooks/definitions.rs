//! Random changes of every kind of definition, and their listing.

use std::collections::BTreeSet;

use weft_common::rng::SeededRng;
use weft_proto::v1::schedule::When;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{
    Compatibility, ConfigureServiceRequest, Group, Handler, Policy, Quota, Schedule, Schema, SchemaDefinition, Topic,
};
use weft_sdk::handlers::Binding;
use weft_sdk::kafka_groups::KafkaGroupOffset;
use weft_sdk::{Client, Error, GroupSettings, Permission, Retention, Retry, Role, StartAt};

use crate::scenarios::ms;

pub(super) const TOPICS: [&str; 2] = ["orders", "invoices"];
/// The prefix of the roles that a standby creates for itself.
pub(super) const OWN_PREFIX: &str = "own-";
const HOUR_MS: u64 = 3_600_000;

/// Sets or deletes one of a few objects, so that each changes several times.
pub(super) async fn change_at_random(client: &Client, rng: &mut SeededRng) {
    let topic = TOPICS[rng.below(TOPICS.len() as u64) as usize];
    let name = ["a", "b"][rng.below(2) as usize];
    let value = 1 + rng.below(3) as u32;
    let outcome = match rng.below(3) {
        0 => delete(client, rng.below(9), topic, name).await,
        _ => set(client, rng.below(14), topic, name, value).await,
    };
    // The object can be missing, or exist already.
    assert!(outcome.as_ref().err().is_none_or(|error| error.retry() == Retry::Never), "{outcome:?}");
}

async fn set(client: &Client, kind: u64, topic: &str, name: &str, value: u32) -> Result<(), Error> {
    let settings = GroupSettings { max_deliveries: Some(value), paused: Some(value == 1), ..GroupSettings::default() };
    match kind {
        0 => client.groups().create(topic, name, StartAt::Earliest, GroupSettings::default()).await.map(drop),
        1 => client.groups().configure(topic, name, settings).await.map(drop),
        2 => client.groups().skip(topic, name, &[(0, 0, value.into())]).await.map(drop),
        3 => client.handlers().bind(topic, name, &format!("shop.Worker{value}"), Binding::default()).await.map(drop),
        4 => {
            let age_ms = Some(u64::from(value - 1) * HOUR_MS);
            client.topics().retention(topic, Retention { age_ms, ..Retention::default() }).await.map(drop)
        }
        5 => client.topics().dedup_window(topic, ms(u64::from(value - 1) * 60_000)).await.map(drop),
        6 => client.topics().partitions(topic, value).await.map(drop),
        7 => {
            let definition = SchemaDefinition { kind: Some(Kind::JsonSchema(format!(r#"{{"title": "{value}"}}"#))) };
            let compatibility = if name == "a" { Compatibility::None } else { Compatibility::Backward };
            client.schemas().set(topic, definition, compatibility).await.map(drop)
        }
        8 => {
            let schedule = Schedule {
                name: name.into(),
                topic: topic.into(),
                when: Some(When::EveryMs(u64::from(value) * 1_000 * HOUR_MS)),
                event: Some(weft_sdk::event("tick", "0")),
                paused: value == 1,
                ..Schedule::default()
            };
            client.schedules().create(schedule).await.map(drop)
        }
        9 => {
            let allows = vec![if value == 1 { Permission::Publish } else { Permission::Subscribe }.into()];
            client.access().set_role(Role { name: name.into(), allows, ..Role::default() }).await.map(drop)
        }
        10 => client.access().grant(name, topic).await,
        11 => client
            .access()
            .set_quota(Quota { namespace: name.into(), topics_max: value, ..Quota::default() })
            .await
            .map(drop),
        12 => {
            let policies =
                (value > 1).then(|| Policy { public: value == 2, timeout_ms: value * 1_000, ..Policy::default() });
            let request = ConfigureServiceRequest {
                service: format!("http:{name}"),
                policies: Vec::from_iter(policies),
                set_policies: true,
                create: true,
                ..Default::default()
            };
            client.services().update(request).await.map(drop)
        }
        _ => {
            let offset = KafkaGroupOffset { topic: topic.into(), offset: value.into(), ..KafkaGroupOffset::default() };
            client.kafka_groups().set_offsets(name, vec![offset]).await
        }
    }
}

async fn delete(client: &Client, kind: u64, topic: &str, name: &str) -> Result<(), Error> {
    match kind {
        0 => client.groups().delete(topic, name).await,
        1 => client.handlers().unbind(topic, name).await,
        2 => client.schemas().delete(topic).await,
        3 => client.schedules().delete(name).await,
        4 => client.access().delete_role(name).await,
        5 => client.access().revoke(name, topic).await,
        6 => client.access().set_quota(Quota { namespace: name.into(), ..Quota::default() }).await.map(drop),
        7 => client.services().delete(&format!("http:{name}")).await,
        _ => client.kafka_groups().delete(name).await,
    }
}

/// Lists what `weft export` does, and the offsets of Kafka groups, without IDs and times of creation.
pub(super) async fn export(client: &Client) -> Result<BTreeSet<String>, Error> {
    let mut lines = BTreeSet::new();
    for topic in client.topics().list().await?.into_iter().filter(|topic| TOPICS.contains(&&*topic.name)) {
        lines.insert(format!("{:?}", Topic { id: 0, created_ms: 0, ..topic }));
    }
    for group in client.groups().list(None).await? {
        lines.insert(format!("{:?}", Group { id: 0, original_id: 0, created_ms: 0, ..group }));
    }
    for handler in client.handlers().list(None).await? {
        lines.insert(format!("{:?}", Handler { state: 0, problem: String::new(), since_ms: 0, ..handler }));
    }
    for schema in client.schemas().list().await? {
        lines.insert(format!("{:?}", Schema { created_ms: 0, ..schema }));
    }
    for schedule in client.schedules().list().await? {
        lines.insert(format!("{:?}", Schedule { created_ms: 0, ..schedule }));
    }
    for group in client.kafka_groups().list().await? {
        for committed in client.kafka_groups().describe(&group.name).await?.offsets {
            lines.insert(format!("Kafka group {}: {} at {}", group.name, committed.topic, committed.offset));
        }
    }

    let access = client.access();
    let roles = access.roles().await?.into_iter().filter(|role| !role.name.starts_with(OWN_PREFIX));
    lines.extend(roles.map(|role| format!("{role:?}")));
    lines.extend(access.grants().await?.iter().map(|grant| format!("{grant:?}")));
    lines.extend(access.quotas().await?.iter().map(|quota| format!("{quota:?}")));
    lines.extend(client.services().list().await?.iter().map(|service| format!("{service:?}")));
    Ok(lines)
}
