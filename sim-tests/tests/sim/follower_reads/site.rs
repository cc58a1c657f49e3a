//! Six nodes in three zones with one partition, and readers in the zone of a follower.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::api_versions::ApiVersionsRequest;
use weft_kafka_wire::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use weft_kafka_wire::messages::metadata::MetadataRequest;
use weft_kafka_wire::records::RecordBatch;
use weft_sdk::{Client, Producer, StartAt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::WorkloadContext;

use crate::dead_letters::{connect, eventually};
use crate::host::seeded;
use crate::kafka::client::Connection;
use crate::scenarios::{ms, plan, settings};

pub(super) const TOPIC: &str = "near";
pub(super) const EVENT_BYTES: usize = 8 << 10;
const NODES: usize = 6;
const JAVA: &str = "apache-kafka-java";
const KAFKA_PORT: u16 = 9_092;

pub(super) struct Site {
    pub(super) shared: WorkloadContext,
    /// Connected to the third zone, which no fault strikes.
    pub(super) client: Client,
    pub(super) nodes: Vec<Arc<NodeControl>>,
    pub(super) leader: usize,
    pub(super) follower: usize,
    /// The node without a replica in the follower's zone.
    pub(super) neighbour: usize,
    /// The data of the acknowledged events.
    pub(super) log: Vec<Bytes>,
    producer: Producer,
    brokers: Vec<String>,
    faults: Rc<RefCell<Vec<Fault>>>,
}

/// A task that reads the partition from offset 0.
pub(super) struct SiteReader {
    name: String,
    seen: Rc<RefCell<Vec<Bytes>>>,
    task: JoinHandle<()>,
}

pub(super) fn site_plan(seed: u64) -> Plan {
    Plan {
        nodes: NODES,
        shards: 1,
        gauges: true,
        kafka_port: Some(KAFKA_PORT),
        settings: settings(&[("raft.entries_kept", "8")]),
        ..plan(seed, ms(200_000), Vec::new())
    }
}

pub(super) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

pub(super) fn zone(node: usize) -> String {
    format!("z{}", node % 3)
}

/// Runs a scenario. `WEFT_SIM_LOG=info` prints the nodes' logs.
pub(super) fn run<F: Future<Output = turmoil::Result> + 'static>(plan: Plan, scenario: fn(Site) -> F) {
    seeded(plan.seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        let nodes = cluster.controls.clone();
        let brokers =
            nodes.iter().map(|node| format!("{}:{KAFKA_PORT}", cluster.sim.lookup(node.name.as_str()))).collect();
        let faults = Rc::<RefCell<Vec<Fault>>>::default();
        let requested = faults.clone();
        cluster.sim.client(CLIENTS, async move {
            let admin = connect(&shared).await;
            admin.topics().create(TOPIC, 1).await?;
            sleep(ms(2_000)).await;
            let settled = async || {
                admin.cluster().shards().await.ok()?.pop().filter(|it| it.moving.is_empty() && it.owner == it.preferred)
            };
            let shard = eventually("the shard is in place", settled).await;
            let holders = (0..NODES).filter(|node| shard.replicas.contains(&name(*node)));
            let (leaders, followers): (Vec<_>, Vec<_>) = holders.partition(|node| name(*node) == shard.owner);

            let client = shared.connect_pinned(followers[1]).await;
            let producer = client.producer(TOPIC).open().await?;
            let follower = followers[0];
            let neighbour = (follower + 3) % NODES;
            let leader = leaders[0];
            scenario(Site {
                shared,
                client,
                nodes,
                leader,
                follower,
                neighbour,
                log: Vec::new(),
                producer,
                brokers,
                faults,
            })
            .await
        });
        while !cluster.tick(true).expect("the client passes") {
            requested.take().into_iter().for_each(|fault| cluster.inject(fault));
        }
    });
}

impl Site {
    pub(super) async fn inject(&self, fault: Fault) {
        self.faults.borrow_mut().push(fault);
        sleep(ms(10)).await;
    }

    pub(super) async fn publish(&mut self, count: usize, pause: Duration) {
        for _ in 0..count {
            sleep(pause).await;
            let data = Bytes::from(format!("{:x<EVENT_BYTES$}", self.log.len()));
            let receipt = self.producer.send(weft_sdk::event("key", data.clone())).await.expect("it is valid");
            assert_eq!(receipt.await.expect("it is stored").offset, Some(self.log.len() as u64));
            self.log.push(data);
        }
    }

    pub(super) async fn gauge(&self, node: usize, name: &str) -> i64 {
        self.shared.gauges(node, [name]).await.expect("the node is up")[0]
    }

    pub(super) async fn observer(&self, node: usize) -> SiteReader {
        let client = self.shared.connect_pinned(node).await;
        let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await.expect("the topic exists");
        let seen = Rc::<RefCell<Vec<Bytes>>>::default();
        let filled = seen.clone();
        let task = spawn_local(async move {
            while let Some(observed) = observer.next().await.expect("the observer gets no error") {
                filled.borrow_mut().push(observed.event().expect("it is valid").data);
            }
        });
        SiteReader { name: format!("the observer on {}", name(node)), seen, task }
    }

    /// Starts a Kafka consumer in the zone of the node `near`. It follows redirects, and tries the next broker after an error.
    pub(super) fn consumer(&self, near: usize, first_broker: usize) -> SiteReader {
        let seen = Rc::<RefCell<Vec<Bytes>>>::default();
        let filled = seen.clone();
        let brokers = self.brokers.clone();
        let task = spawn_local(async move {
            for broker in brokers.into_iter().cycle().skip(first_broker) {
                let mut next = Some(broker);
                while let Some(address) = next {
                    next = consume_at(address, &zone(near), &filled).await;
                }
                sleep(ms(100)).await;
            }
        });
        SiteReader { name: format!("the consumer that began at {}", name(first_broker)), seen, task }
    }

    /// Starts the readers of the follower's zone that its faults must not stall.
    pub(super) async fn readers(&self) -> [SiteReader; 3] {
        [
            self.observer(self.neighbour).await,
            self.consumer(self.follower, self.leader),
            self.consumer(self.follower, self.neighbour),
        ]
    }

    pub(super) async fn fetch(&self, node: usize, rack: &str, offset: usize) -> PartitionData {
        self.fetch_as(JAVA, node, rack, offset).await
    }

    pub(super) async fn fetch_as(&self, software: &str, node: usize, rack: &str, offset: usize) -> PartitionData {
        let mut connection = open(self.brokers[node].clone(), software).await.expect("the node is up");
        fetch(&mut connection, rack, offset).await.expect("the node responds")
    }

    /// Checks that the readers get exactly the acknowledged events within `limit`.
    pub(super) async fn expect_all(&self, readers: &[SiteReader], limit: Duration) {
        let deadline = Instant::now() + limit;
        for reader in readers {
            loop {
                let count = self.expect_prefix(reader);
                if count == self.log.len() {
                    break;
                }
                assert!(Instant::now() < deadline, "{} has stalled at {count} of {}", reader.name, self.log.len());
                sleep(ms(2)).await;
            }
        }
    }

    /// Checks that a reader has only acknowledged events, each once and in order. Returns how many.
    pub(super) fn expect_prefix(&self, reader: &SiteReader) -> usize {
        let seen = reader.seen.borrow();
        assert!(!reader.task.is_finished(), "{} has failed", reader.name);
        assert!(self.log.starts_with(&seen), "{} has other events than the log", reader.name);
        seen.len()
    }
}

/// Connects as the client library with the name `software`.
async fn open(address: String, software: &str) -> Option<Connection> {
    let mut connection = Connection::open(address).await.ok()?;
    connection.call(ApiVersionsRequest { client_software_name: software.into(), ..Default::default() }).await.ok()?;
    Some(connection)
}

async fn fetch(connection: &mut Connection, rack: &str, offset: usize) -> Option<PartitionData> {
    let partition = FetchPartition { fetch_offset: offset as i64, partition_max_bytes: 64 << 10, ..Default::default() };
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions: vec![partition], ..Default::default() }];
    let request = FetchRequest { max_wait_ms: 500, min_bytes: 1, topics, rack_id: rack.into(), ..Default::default() };
    timeout(ms(4_000), connection.call(request)).await.ok()?.ok()?.responses.pop()?.partitions.pop()
}

/// Reads from one broker. Returns the address that it redirects to, or `None` after a retriable failure.
async fn consume_at(address: String, rack: &str, seen: &RefCell<Vec<Bytes>>) -> Option<String> {
    let mut connection = timeout(ms(1_000), open(address, JAVA)).await.ok()??;
    loop {
        let position = seen.borrow().len();
        let fetched = fetch(&mut connection, rack, position).await?;
        if fetched.error_code == ErrorCode::NOT_LEADER_OR_FOLLOWER {
            return None;
        }
        assert_eq!(fetched.error_code, ErrorCode::NONE, "at offset {position}");
        assert!(fetched.high_watermark >= position as i64, "the high watermark is below the position");
        if fetched.preferred_read_replica >= 0 {
            let metadata = timeout(ms(1_000), connection.call(MetadataRequest::default())).await.ok()?.ok()?;
            let broker = metadata.brokers.iter().find(|it| it.node_id == fetched.preferred_read_replica)?;
            assert_eq!(broker.rack.as_deref(), Some(rack));
            return Some(format!("{}:{}", broker.host, broker.port));
        }

        let mut batches = fetched.records.as_deref().unwrap_or_default();
        while !batches.is_empty() {
            let batch = RecordBatch::read(&mut batches).expect("the batch is valid");
            assert!(batch.count > 0, "an empty batch would make a consumer skip offsets");
            for record in batch.decompress(1 << 20).expect("the batch is valid").records() {
                let value = record.expect("the record is valid").value.unwrap_or_default();
                seen.borrow_mut().push(Bytes::copy_from_slice(value));
            }
        }
    }
}
