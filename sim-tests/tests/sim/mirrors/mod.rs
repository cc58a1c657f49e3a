//! Mirrors between two clusters with different shard counts (guarantee P19).

mod agents;
mod backlogs;
mod backups;
mod calls;
mod faults;
mod fences;
mod files;
mod followers;
mod handlers;
mod kafka_clients;
mod losses;
mod mistakes;
mod partial_cuts;
mod reminders;
mod reversals;
mod runbooks;
mod stops;
mod switches;
mod topics;
mod two_standbys;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use weft_backup::Error;
use weft_backup::mirror::{
    self, CopiedCut, MirrorOptions, MirrorSource, PromoteOptions, PromoteReport, SourceState, Standby, WeftSource,
};
use weft_kafka_mirror::{KafkaAccess, KafkaSource, TopicSelection};
use weft_proto::v1::{MirrorRound, MirrorStatus, MirrorTopicState, SwitchId};
use weft_sdk::{Ack, Builder, Client, Connector, Event, Receipt};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::host::NodeControl;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::transactions::client::Broker;
use weft_sim::workload::kafka::{KafkaWorkload, PORT};
use weft_sim::workload::queries::{connect, eventually, read_all};
use weft_sim::workload::{WorkloadContext, dial};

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceProtocol {
    Weft,
    Kafka,
}

struct Sites {
    source: Site,
    standby: Site,
    /// Any further standbys.
    others: Vec<Site>,
    /// How the mirror reads the source.
    protocol: SourceProtocol,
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
    run_plan(plan(seed, nodes, 1), scenario);
}

/// Runs a scenario with single nodes, once for each way to read the source.
fn run_with_each_protocol<F: Future<Output = turmoil::Result> + 'static>(seed: u64, scenario: fn(Sites) -> F) {
    for protocol in [SourceProtocol::Weft, SourceProtocol::Kafka] {
        println!("the source is read as {protocol:?}");
        run(seed, 1, move |sites| scenario(Sites { protocol, ..sites }));
    }
}

/// Returns the plan for a source and its standbys, with `nodes` nodes each.
fn plan(seed: u64, nodes: usize, standbys: usize) -> Plan {
    let settings = settings(&[("shards.retention_interval", "500ms"), ("events.schedule_interval_min", "1s")]);
    let standby_nodes = standbys * nodes;
    Plan { nodes: nodes + standby_nodes, standby_nodes, kafka_port: Some(PORT), settings, ..Plan::calm(seed) }
}

fn run_plan<F: Future<Output = turmoil::Result> + 'static>(
    plan: Plan,
    scenario: impl FnOnce(Sites) -> F + Send + 'static,
) {
    let seed = plan.seed;
    let nodes = plan.nodes - plan.standby_nodes;
    seeded(seed, move || {
        let mut cluster = Cluster::new(&plan, History::default()).expect("two clusters");
        let servers = cluster.client_addresses();
        let controls = cluster.controls.clone();
        let (faults, mut requested) = mpsc::unbounded_channel();
        cluster.sim.client(CLIENTS, async move {
            let source = Site::connect(&plan, &servers[..nodes]).await;
            let standby = Site::connect(&plan, &servers[nodes..2 * nodes]).await;
            let mut others = Vec::new();
            for servers in servers[2 * nodes..].chunks(nodes) {
                others.push(Site::connect(&plan, servers).await);
            }
            let protocol = SourceProtocol::Weft;
            Box::pin(scenario(Sites { source, standby, others, protocol, nodes: controls, faults })).await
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

    /// Returns the builder of a client that follows redirects, and knows only this cluster's nodes.
    fn builder(&self) -> Builder {
        let builder = Client::builder().servers(self.shared.servers.clone()).connector(Connector::new(dial));
        builder.seed(1).clock(now_ms).timeout(RUN_MAX)
    }

    async fn application(&self) -> Result<Client, weft_sdk::Error> {
        self.builder().connect().await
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

    /// Returns the names of the copies that a mirror has set aside from a topic, oldest first.
    async fn set_aside(&self, topic: &str) -> Vec<String> {
        let mut topics = self.client.topics().list().await.expect("the topics are listed");
        topics.retain(|it| it.name == format!("_weft.deleted.{}.{topic}", it.id));
        topics.sort_by_key(|it| it.id);
        topics.into_iter().map(|it| it.name).collect()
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
    /// Exchanges the source and the standby. `nodes` and `faults` keep their order.
    fn reversed(self) -> Sites {
        Sites { source: self.standby, standby: self.source, ..self }
    }

    fn weft_source(&self) -> WeftSource {
        WeftSource::new(self.source.client.clone(), &[], options().on_notice)
    }

    fn kafka_source(&self) -> KafkaSource {
        let bootstrap = self.source.kafka.addresses.clone();
        let access = KafkaAccess { bootstrap, connector: Connector::new(dial), tls: None, login: None };
        KafkaSource::new(access, TopicSelection { include: vec!["*".into()], ..TopicSelection::default() }, "")
    }

    /// Starts a mirror's process. Aborting it is a crash.
    fn follow(&self) -> JoinHandle<Result<(), Error>> {
        let target = self.standby.client.clone();
        match self.protocol {
            SourceProtocol::Weft => spawn_mirror(target, self.weft_source()),
            SourceProtocol::Kafka => spawn_mirror(target, self.kafka_source()),
        }
    }

    /// Waits for a round whose cut follows the call, and in which a topic has a state.
    async fn round_with(&self, topic: &str, state: MirrorTopicState) -> MirrorRound {
        let name = format!("default/{topic}");
        let since_ms = now_ms() + 100;
        let matches = |round: &MirrorRound| {
            round.cut_ms > since_ms && round.topics.iter().any(|it| it.topic == name && it.state() == state)
        };
        eventually(&format!("{topic} is {state:?}"), async || self.status().await?.round.filter(matches)).await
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

    /// Creates the mirror of a Weft source in a standby that has its own topics, and copies one cut.
    async fn copy_beside_own_topics(&self) {
        let options = MirrorOptions { allows_own_topics: true, ..options() };
        let mut source = self.weft_source();
        let has_cut = async || self.status().await?.round;
        tokio::select! {
            biased;
            _ = eventually("the mirror has a cut", has_cut) => {}
            outcome = Box::pin(mirror::run(&self.standby.client, &mut source, &options)) => panic!("{outcome:?}"),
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
        let target = &self.standby.client;
        let report = match self.protocol {
            SourceProtocol::Weft => Box::pin(mirror::switch(target, &mut self.weft_source(), &options())).await?,
            SourceProtocol::Kafka => Box::pin(mirror::switch(target, &mut self.kafka_source(), &options())).await?,
        };
        assert!(report.compared.is_none_or(|compared| compared.differences == 0), "{report:?}");
        Ok(report)
    }

    async fn cancel(&self) -> Result<(), Error> {
        Box::pin(mirror::cancel(&self.standby.client, &mut self.weft_source(), &options())).await
    }

    async fn promote(&self, keep_later_events: bool) -> Result<PromoteReport, Error> {
        self.promote_with(PromoteOptions { keep_later_events, ..PromoteOptions::default() }).await
    }

    async fn promote_with(&self, options: PromoteOptions) -> Result<PromoteReport, Error> {
        mirror::promote(&self.standby.client, NAME, options).await
    }

    fn inject(&self, fault: Fault) {
        self.faults.send(fault).expect("the simulation runs");
    }
}

fn spawn_mirror(target: Client, mut source: impl MirrorSource + 'static) -> JoinHandle<Result<(), Error>> {
    tokio::task::spawn_local(async move { mirror::run(&target, &mut source, &options()).await })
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

    async fn copy(&mut self, standby: &Standby) -> Result<CopiedCut, Error> {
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

    async fn fence(&mut self, switch: &SwitchId) -> Result<(), Error> {
        self.source.fence(switch).await
    }

    async fn resume_writes(&mut self, switch: Option<&SwitchId>) -> Result<(), Error> {
        self.source.resume_writes(switch).await
    }

    fn as_weft(&mut self) -> Option<&mut WeftSource> {
        Some(&mut self.source)
    }
}
