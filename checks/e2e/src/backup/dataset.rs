//! The data of the original cluster, and its comparison with the restored one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use sha2::{Digest, Sha256};
use weft_e2e::cluster::weft;
use weft_proto::demo;
use weft_sdk::{Balance, Client, GroupSettings, Quota, ServiceSettings, StartAt, event};

use super::TIMEOUT;
use crate::report::Report;

pub(super) const ORDERS: &str = "orders";
const NOTES: &str = "notes";
const PARTITIONS: u32 = 8;
/// The number and size of the events in `ORDERS` before the first backup: tens of MiB, so that there is time to kill a
/// process.
pub(super) const EVENTS: u64 = 5_000;
const EVENT_BYTES: usize = 8 << 10;
/// The offset ranges that the group has acked in each partition, with a gap between them.
const HANDLED: [(u64, u64); 2] = [(0, 99), (200, 249)];
const BILLING: &str = "billing";
/// A service that has no settings but its descriptors.
const GREETER: &str = "weft.demo.v1.Greeter";

/// By partition: how many events there are, and a hash of their offsets and contents.
pub(super) type Digests = BTreeMap<u32, (u64, Vec<u8>)>;

/// The state of a cluster that a restore must reproduce.
#[derive(Debug)]
pub(super) struct ClusterState {
    pub(super) events: BTreeMap<&'static str, Digests>,
    /// The group's cursor and acked ranges, by partition.
    cursors: Vec<(u32, u64, Vec<(u64, u64)>)>,
    /// One line per topic, group, schedule, role, grant, service and quota.
    definitions: Vec<String>,
}

/// Creates topics, events and one definition of each kind.
pub(super) async fn fill(client: &Client, node: &str) -> Result<()> {
    let cli = |words: &[&str]| weft(&[&["--server", node], words].concat());
    let partitions = PARTITIONS.to_string();
    cli(&["topic", "create", ORDERS, "--partitions", &partitions])?;
    cli(&["topic", "create", NOTES, "--partitions", "2", "--dedup-window", "10m"])?;
    publish(client, ORDERS, 0..EVENTS).await?;
    publish(client, NOTES, 0..10).await?;
    let settings = GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() };
    client.groups().create(ORDERS, BILLING, StartAt::Earliest, settings).await?;
    let handled = (0..PARTITIONS).flat_map(|partition| HANDLED.map(|(first, last)| (partition, first, last)));
    client.groups().skip(ORDERS, BILLING, &handled.collect::<Vec<_>>()).await?;
    cli(&["handler", "bind", ORDERS, "audit", "shop.Audit/Handle"])?;
    cli(&["schedule", "create", "yearly", "--topic", NOTES, "--cron", "0 0 1 1 *", "--data", "go"])?;
    cli(&["role", "set", "reader", "--allow", "subscribe", "--topic", "ord*"])?;
    cli(&["grant", "add", "reader", "alice"])?;
    client.services().instance("shop.Cart", "127.0.0.1:9").register_once().await?;
    let keyed = ServiceSettings { balance: Some(Balance::Keyed), ..ServiceSettings::default() };
    client.services().configure("shop.Cart", keyed).await?;
    client.services().instance(GREETER, "127.0.0.1:9").register_once().await?;
    let described = ServiceSettings { descriptors: Some(demo::v1::DESCRIPTORS.into()), ..ServiceSettings::default() };
    client.services().configure(GREETER, described).await?;
    client.access().set_quota(Quota { namespace: "shop".into(), topics_max: 7, ..Quota::default() }).await?;
    Ok(())
}

/// Publishes events of these numbers.
pub(super) async fn publish(client: &Client, topic: &str, numbers: std::ops::Range<u64>) -> Result<()> {
    let producer = client.producer(topic).open().await?;
    for number in numbers {
        let mut data = vec![0; if topic == ORDERS { EVENT_BYTES } else { 16 }];
        data[..8].copy_from_slice(&number.to_le_bytes());
        producer.push(event(format!("customer-{}", number % 1_000), data)).await?;
    }
    producer.close().await?;
    Ok(())
}

/// Returns the number of events in the partitions of `ORDERS` that respond.
pub(super) async fn count(client: &Client) -> u64 {
    let described = client.topics().describe(ORDERS).await;
    described.map_or(0, |described| described.partitions.iter().filter_map(|partition| partition.end_offset).sum())
}

pub(super) async fn digests(client: &Client, topic: &str) -> Result<Digests> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut hashes = BTreeMap::<u32, (u64, Sha256)>::new();
    while let Some(observed) = observer.next().await? {
        let (count, hash) = hashes.entry(observed.partition).or_default();
        *count += 1;
        hash.update(observed.offset.to_le_bytes());
        hash.update(&observed.record);
    }
    Ok(hashes.into_iter().map(|(partition, (count, hash))| (partition, (count, hash.finalize().to_vec()))).collect())
}

impl ClusterState {
    pub(super) async fn read(client: &Client) -> Result<ClusterState> {
        let mut events = BTreeMap::new();
        for topic in [ORDERS, NOTES] {
            events.insert(topic, digests(client, topic).await?);
        }
        Ok(ClusterState { events, cursors: cursors(client).await?, definitions: definitions(client).await? })
    }

    pub(super) fn compare(&self, is: &ClusterState, report: &mut Report) {
        for (topic, was) in &self.events {
            let counts = |digests: &Digests| digests.values().map(|(count, _)| *count).collect::<Vec<_>>();
            let is = &is.events[topic];
            report.check(was == is, || format!("{topic} had {:?} events, and has {:?}", counts(was), counts(is)));
        }
        report.check(self.cursors == is.cursors, || {
            format!("a group was at {:?}, and is at {:?}", self.cursors, is.cursors)
        });
        let was = &self.definitions;
        let is = &is.definitions;
        report.check(was == is, || format!("the definitions were {was:#?}, and are {is:#?}"));
    }
}

async fn cursors(client: &Client) -> Result<Vec<(u32, u64, Vec<(u64, u64)>)>> {
    let began = Instant::now();
    loop {
        let described = client.groups().describe(ORDERS, BILLING).await?;
        // A cursor is missing while its partition's leader does not respond.
        if described.cursors.len() == PARTITIONS as usize {
            let cursors = described.cursors.iter().map(|cursor| {
                let acked = cursor.acked.iter().map(|range| (range.first, range.last)).collect();
                (cursor.partition, cursor.acked_below, acked)
            });
            return Ok(cursors.collect());
        }
        ensure!(began.elapsed() < TIMEOUT, "not all shard leaders report the group's cursor");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn definitions(client: &Client) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for topic in client.topics().list().await? {
        lines.push(format!("topic {} {} {}", topic.name, topic.partitions, topic.dedup_window_ms));
    }
    for group in client.groups().list(None).await? {
        lines.push(format!("group {} {} {:?} {}", group.topic, group.name, group.settings, group.handler));
    }
    for schedule in client.schedules().list().await? {
        lines.push(format!("schedule {} {} {:?}", schedule.name, schedule.topic, schedule.when));
    }
    for role in client.access().roles().await? {
        lines.push(format!("{role:?}"));
    }
    for grant in client.access().grants().await? {
        lines.push(format!("{grant:?}"));
    }
    for service in client.services().list().await? {
        let descriptors = client.services().descriptors(&service.name).await?;
        ensure!(descriptors.len() == service.descriptors_bytes as usize, "{} has other descriptors", service.name);
        lines.push(format!("service {} {:?} {:?}", service.name, service.balance(), Sha256::digest(descriptors)));
    }
    for quota in client.access().quotas().await? {
        lines.push(format!("{quota:?}"));
    }
    Ok(lines)
}
