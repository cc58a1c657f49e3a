//! The fake cluster's nodes, topics, groups, services and events.

use bytes::Bytes;
use weft_cluster_events::shard::parked;
use weft_proto::v1::{self, Event};

use super::{HOSTILE, NOW_MS, incident};
use crate::StoredEvent;

pub(super) fn member(id: u64, state: v1::MemberState) -> v1::Member {
    v1::Member {
        id,
        name: format!("weft-{id}"),
        zone: format!("eu-{id}"),
        state: state.into(),
        client_address: format!("10.0.0.{id}:7400"),
        version: "0.1.0".into(),
        shards_owned: 30 - id as u32 * 6,
        replicas: 64,
        instances: 2,
        disk_full: id == 3,
        ..v1::Member::default()
    }
}

pub(super) fn topic(id: u32, name: &str) -> v1::Topic {
    let created_ms = NOW_MS - i64::from(id) * 86_400_000;
    v1::Topic { id, name: name.into(), partitions: 4, event_bytes_max: 1 << 20, created_ms, ..v1::Topic::default() }
}

pub(super) fn group(topic: &str, name: &str, handler: &str) -> v1::Group {
    let settings = v1::GroupSettings {
        ack_deadline_ms: Some(30_000),
        max_deliveries: Some(5),
        backoff_first_ms: Some(100),
        backoff_max_ms: Some(30_000),
        paused: Some(name == "audit"),
        dead_letter_topic: Some("orders.billing.parked".into()),
        ..v1::GroupSettings::default()
    };
    v1::Group {
        id: if name == "search" { 3 } else { 1 },
        name: name.into(),
        topic: topic.into(),
        handler: handler.into(),
        settings: Some(settings),
        ..v1::Group::default()
    }
}

pub(super) fn described(topic: &str, name: &str, handler: &str) -> v1::GroupDescription {
    let cursor = |partition: u32| v1::GroupCursor {
        partition,
        acked_below: 1_200,
        lag: u64::from(partition) * 17,
        end_offset: 1_200 + u64::from(partition) * 17,
        retrying: u64::from(partition == 2),
        in_flight: u64::from(partition) * 4,
        ..v1::GroupCursor::default()
    };
    let member = v1::GroupMember {
        id: 7,
        node: "weft-2".into(),
        address: "10.0.3.4:51234".into(),
        principal: "anonymous".into(),
        name: String::new(),
    };
    v1::GroupDescription {
        name: name.into(),
        cursors: (0..4).map(cursor).collect(),
        group: Some(group(topic, name, handler)),
        members: if name == "billing" { vec![member] } else { Vec::new() },
        failing: None,
    }
}

/// Three consumers that are busy for 80 % of their time.
pub(super) fn flow(group: &str) -> v1::GroupFlow {
    v1::GroupFlow {
        group: group.into(),
        over_ms: 60_000,
        arrivals_per_s: 120.0,
        consumed_per_s: 118.5,
        consumers: 3,
        service_ms: 20.0,
        utilisation: 0.8,
        in_flight: 3,
        waiting: 4,
        wait_ms: 31.0,
        response_ms: 51.0,
        predicted: Some(v1::FlowPrediction {
            waiting_probability: 0.647,
            waiting: 2.6,
            wait_ms: 21.6,
            response_ms: 41.6,
            response_p99_ms: 170.0,
        }),
        consumers_needed: None,
        way: Some(v1::EventsWay {
            transport_ms: 1.2,
            consumed: 0.97,
            parked: 0.01,
            expired: 0.02,
            deliveries: 1.1,
            time_ms: 58.0,
        }),
    }
}

pub(super) fn schedule() -> v1::Schedule {
    v1::Schedule {
        name: "wake".into(),
        topic: "orders".into(),
        event: Some(Event { data: "good morning".into(), ..Event::default() }),
        when: Some(v1::schedule::When::Cron(v1::Cron {
            expression: "0 8 * * *".into(),
            time_zone: "Europe/Zurich".into(),
        })),
        ..v1::Schedule::default()
    }
}

pub(super) fn service(name: &str, healthy: u32) -> v1::Service {
    let policies = if name == "shop.Cart" { incident::policies() } else { Vec::new() };
    let name = name.into();
    let namespace = "default".into();
    v1::Service { name, namespace, policies, instances: 2, instances_healthy: healthy, ..v1::Service::default() }
}

pub(super) fn event(partition: u32, offset: u64) -> StoredEvent {
    let data = match offset % 4 {
        0 => HOSTILE.as_bytes().to_vec(),
        1 => br#"{"order":17,"items":[{"name":"espresso","price":3.20}],"paid":true}"#.to_vec(),
        2 => vec![0xff; 300],
        _ => b"one espresso".to_vec(),
    };
    let event = Event {
        key: format!("customer-{offset}").into(),
        data: data.into(),
        r#type: "order.placed".into(),
        source: "/shop".into(),
        headers: [("tenant".to_owned(), HOSTILE.to_owned())].into(),
        ..Event::default()
    };
    let json = (offset % 4 == 2).then(|| Bytes::from_static(br#"{"order":18}"#));
    StoredEvent { partition, offset, stored_ms: NOW_MS - 1_000 * (2_000 - offset as i64), event, json }
}

pub(super) fn parked_event(offset: u64) -> StoredEvent {
    let mut stored = event(0, offset);
    let headers = [
        (parked::TOPIC, "orders".to_owned()),
        (parked::GROUP, "billing".to_owned()),
        (parked::PARTITION, "3".to_owned()),
        (parked::OFFSET, (1_000 + offset).to_string()),
        (parked::FAILURES, "5".to_owned()),
        (parked::REASON, format!("card refused {HOSTILE}")),
    ];
    stored.event.headers.extend(headers.map(|(name, value)| (name.to_owned(), value)));
    stored
}
