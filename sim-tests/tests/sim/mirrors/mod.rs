//! Mirrors between two clusters with different shard counts (guarantee P19).

mod backlogs;
mod backups;
mod calls;
mod faults;
mod files;
mod handlers;
mod losses;
mod mistakes;
mod reminders;
mod stops;
mod switches;
mod topics;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use weft_backup::Error;
use weft_backup::mirror::{
    self, Checkpoint, MirrorOptions, MirrorSource, PromoteOptions, PromoteReport, SourceState, Standby, WeftSource,
};
use weft_proto::v1::{MirrorStatus, SwitchId};
use weft_sdk::{Ack, Client, Event, Receipt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::WorkloadContext;
use weft_sim::workload::kafka::transactions::client::Broker;
use weft_sim::workload::kafka::{KafkaWorkload, PORT};
use weft_sim::workload::queries::{connect, eventually, read_all};

use crate::host::seeded;
use crate::scenarios::{ms, settings};

const NAME: &str = "default";
const RUN_MAX: Duration = ms(300_000);

/// One of the two clusters.
struct Site {
    shared: WorkloadContext,
    client: Client,
    kafka: Rc<KafkaWorkload>,
}

struct Sites {
    source: Site,
    standby: Site,
    /// The source's nodes come first.
    nodes: Vec<Arc<NodeControl>>,
    /// Injects a fault. The source's nodes come first.
    faults: mpsc::UnboundedSender<Fault>,
}

/// Runs a scenario with two clusters of `nodes` nodes each.
fn run<F: Future<Output = turmoil::Result> + 'static>(
    seed: u64,
    nodes: usize,
    scenario: impl FnOnce(Sites) -> F + Send + 'static,
) {
    let settings = settings(&[("shards.retention_interval", "500ms"), ("events.schedule_interval_min", "1s")]);
    let plan = Plan { nodes: 2 * nodes, standby_nodes: nodes, kafka_port: Some(PORT), settings, ..Plan::calm(seed) };
    seeded(seed, move || {
        let mut cluster = Cluster::new(&plan, History::default()).expect("two clusters");
        let servers = cluster.client_addresses();
        let controls = cluster.controls.clone();
        let (faults, mut requested) = mpsc::unbounded_channel();
        cluster.sim.client(CLIENTS, async move {
            let source = Site::connect(&plan, &servers[..nodes]).await;
            let standby = Site::connect(&plan, &servers[nodes..]).await;
            Box::pin(scenario(Sites { source, standby, nodes: controls, faults })).await
        });
        while !cluster.tick(true).unwrap_or_else(|error| panic!("seed {seed}: {error:#}")) {
            assert!(cluster.sim.elapsed() < RUN_MAX, "seed {seed} is stuck");
            if let Ok(fault) = requested.try_recv() {
                cluster.inject(fault);
            }
        }
    });
}

impl Site {
    async fn connect(plan: &Plan, servers: &[String]) -> Site {
        let shared = WorkloadContext::new(plan, servers.to_vec(), Vec::new(), History::default());
        let brokers = servers.iter().filter_map(|server| Some(format!("{}:{PORT}", server.split_once(':')?.0)));
        Site {
            client: connect(&shared).await,
            shared,
            kafka: Rc::new(KafkaWorkload::new(plan.seed, brokers.collect())),
        }
    }

    async fn send(&self, topic: &str, event: Event) -> Result<Receipt, weft_sdk::Error> {
        self.client.publish(topic, vec![event], Ack::Committed).await?.remove(0)
    }

    /// Publishes an event whose key, data and ID are `text`.
    async fn publish(&self, topic: &str, text: &str) -> Result<Receipt, weft_sdk::Error> {
        self.send(topic, Event { id: text.into(), ..weft_sdk::event(text.to_owned(), text.to_owned()) }).await
    }

    async fn events(&self, topic: &str) -> Vec<(u32, u64, Event)> {
        let mut events = read_all(&self.client, topic).await;
        events.sort_by_key(|(partition, offset, _)| (*partition, *offset));
        events
    }

    async fn values(&self, topic: &str) -> Vec<Bytes> {
        self.events(topic).await.into_iter().map(|(.., event)| event.data).collect()
    }

    /// Returns the records of partition 0 as a `read_uncommitted` Kafka consumer sees them, and the end offset.
    async fn records(&self, topic: &str) -> (Vec<(i64, Bytes)>, i64) {
        let mut broker = Broker::new(&self.kafka);
        let mut records = Vec::new();
        let mut next = 0;
        loop {
            let fetched = broker.fetch((topic, 0), next, false).await;
            records.extend(fetched.records);
            next = fetched.next;
            if next >= fetched.end_offset {
                return (records, fetched.end_offset);
            }
        }
    }
}

impl Sites {
    fn weft_source(&self) -> WeftSource {
        WeftSource::new(self.source.client.clone(), &[], options().on_notice)
    }

    /// Starts a mirror's process. Aborting it is a crash.
    fn follow(&self) -> JoinHandle<Result<(), Error>> {
        let target = self.standby.client.clone();
        let mut source = self.weft_source();
        tokio::task::spawn_local(async move { mirror::run(&target, &mut source, &options()).await })
    }

    async fn status(&self) -> Option<MirrorStatus> {
        self.standby.client.cluster().status().await.ok()?.mirrors.pop()
    }

    /// Waits until a cut that follows the call has been revealed, which the next checkpoint proves.
    async fn caught_up(&self) {
        for _ in 0..2 {
            let since = Instant::now() + ms(100);
            let is_newer = |status: &MirrorStatus| status.checkpoint.is_some() && ms(status.lag_ms) < since.elapsed();
            eventually("the mirror has caught up", async || self.status().await.filter(is_newer)).await;
        }
    }

    /// Runs a process until it has caught up.
    async fn copy(&self) {
        let process = self.follow();
        self.caught_up().await;
        process.abort();
    }

    /// Copies the events of one round, and ends before its checkpoint.
    async fn copy_without_checkpoint(&self) {
        let mut source = LostSource { source: self.weft_source(), hangs_for: Duration::ZERO };
        let outcome = mirror::run(&self.standby.client, &mut source, &options()).await;
        assert_eq!(outcome.expect_err("the source ends it").to_string(), LOST);
    }

    async fn switch(&self) -> Result<PromoteReport, Error> {
        Box::pin(mirror::switch(&self.standby.client, &mut self.weft_source(), &options())).await
    }

    async fn cancel(&self) -> Result<(), Error> {
        Box::pin(mirror::cancel(&self.standby.client, &mut self.weft_source(), &options())).await
    }

    async fn promote(&self, keep_later_events: bool) -> Result<PromoteReport, Error> {
        mirror::promote(&self.standby.client, NAME, PromoteOptions { keep_later_events, force: false }).await
    }

    fn inject(&self, fault: Fault) {
        self.faults.send(fault).expect("the simulation runs");
    }
}

fn options() -> MirrorOptions {
    let on_notice = Arc::new(|notice: &str| println!("{:?}: {notice}", turmoil::elapsed()));
    MirrorOptions { interval: ms(400), drain: ms(2_000), on_notice, ..MirrorOptions::default() }
}

fn now_ms() -> i64 {
    turmoil::since_epoch().expect("clients run in the simulation").as_millis() as i64
}

const LOST: &str = "the source is lost";

/// A source that fails at the end of its first round.
struct LostSource {
    source: WeftSource,
    hangs_for: Duration,
}

impl MirrorSource for LostSource {
    async fn identity(&mut self) -> Result<String, Error> {
        self.source.identity().await
    }

    async fn state(&mut self) -> Result<SourceState, Error> {
        self.source.state().await
    }

    async fn copy(&mut self, standby: &Standby) -> Result<Checkpoint, Error> {
        self.source.copy(standby).await?;
        tokio::time::sleep(self.hangs_for).await;
        Err(Error::Stopped(LOST.into()))
    }

    async fn stop_writes(&mut self, switch: &SwitchId, drain: Duration) -> Result<(), Error> {
        self.source.stop_writes(switch, drain).await
    }

    async fn confirm_stopped(&mut self, switch: &SwitchId) -> Result<(), Error> {
        self.source.confirm_stopped(switch).await
    }

    async fn resume_writes(&mut self, switch: Option<&SwitchId>) -> Result<(), Error> {
        self.source.resume_writes(switch).await
    }
}
