//! Key ownership (P11) with real processes: an owned, serial counter service in Python, through planned handoffs and faults.

mod load;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_proto::v1::{HealthCheck, health_check};
use weft_sdk::Client;

use crate::peer_network::PeerNetwork;
use load::{CounterLoad, KEYS};
use weft_e2e::counter_store::CounterStore;

const SERVICE: &str = "http:counter";
/// Also the number of instances.
const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of calls that measure the latency without handoffs.
const STEADY_CALLS: usize = 300;

/// Runs the check on a cluster of its own, and returns its figures.
pub(super) async fn check() -> Result<Value> {
    let network = PeerNetwork::start(NODES).await?;
    let cluster = Cluster::start_relayed(network.peers.clone(), &SMALL_DATA_DIRS).await?;
    let store = CounterStore::default();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let store_port = listener.local_addr()?.port();
    tokio::spawn(store.clone().serve(listener));

    let nodes = cluster.addresses();
    weft(&["--server", &nodes[0], "service", "configure", SERVICE, "--create", "--balance", "owned", "--serial"])?;
    let servers = (0..=NODES).map(|number| CounterServer::start(number, store_port)).collect::<Result<_>>()?;
    let mut run = OwnershipRun { load: CounterLoad::start(&nodes), cluster, network, store, servers };
    let figures = run.all().await;
    figures.with_context(|| format!("key ownership; the nodes' logs are in {}", run.cluster.keep().display()))
}

/// A running `counter_server.py`. Dropping it kills the process.
struct CounterServer {
    name: String,
    address: String,
    process: Child,
}

impl CounterServer {
    fn start(number: usize, store_port: u16) -> Result<CounterServer> {
        let name = format!("counter-{number}");
        let mut command = Command::new("python3");
        command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/counter_server.py"));
        command.arg(&name).arg(store_port.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("start python3")?;
        let mut port = String::new();
        BufReader::new(process.stdout.take().context("stdout is piped")?).read_line(&mut port)?;
        let port: u16 = port.trim().parse().with_context(|| format!("{name} did not start"))?;
        Ok(CounterServer { name, address: format!("127.0.0.1:{port}"), process })
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.process), signal)?)
    }
}

impl Drop for CounterServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

struct OwnershipRun {
    load: CounterLoad,
    cluster: Cluster,
    network: PeerNetwork,
    store: CounterStore,
    /// One per node, and a spare that joins, leaves and is finally killed.
    servers: Vec<CounterServer>,
}

impl OwnershipRun {
    async fn all(&mut self) -> Result<Value> {
        for server in 0..NODES {
            self.register(server, server).await?;
        }
        self.until_served(None).await?;
        let steady_until = self.load.calls().len() + STEADY_CALLS;
        let steady = self.p99_during(self.until("calls are made", || self.load.calls().len() >= steady_until)).await?;
        let handoff = self.p99_during(self.hand_off()).await?;
        let recovery = self.survive_faults().await?;

        let calls = self.load.calls();
        let ledger = self.store.ledger();
        ensure!(ledger.violations.is_empty(), "P11 is violated: {:?}", ledger.violations);
        let mut confirmed = BTreeSet::new();
        for (key, value) in calls.iter().filter_map(|call| Some((&call.key, *call.result.as_ref().ok()?))) {
            let is_stored = ledger.rows.get(key).is_some_and(|row| row.value >= value);
            ensure!(confirmed.insert((key, value)) && is_stored, "the update of {key} to {value} was lost");
        }
        let ms = |time: Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
        // Latencies depend on the machine and its load, so they are reported and not checked.
        Ok(json!({
            "steady_p99_ms": ms(steady), "handoff_p99_ms": ms(handoff), "recovery_s": recovery,
            "updates": confirmed.len(), "assignments": ledger.owners.len(), "fenced": ledger.fenced,
        }))
    }

    /// Lets the spare instance join and leave under load.
    async fn hand_off(&self) -> Result<()> {
        let fenced = self.store.ledger().fenced;
        for node in 0..NODES {
            self.register(NODES, node).await?;
            self.connect(node).await?.services().deregister(SERVICE, &self.servers[NODES].address).await?;
            self.until("the instance has lost its keys", || self.keys_of(NODES).is_empty()).await?;
        }
        self.until_served(None).await?;
        ensure!(self.store.ledger().fenced == fenced, "a planned handoff did not wait for a call in flight");
        Ok(())
    }

    /// Returns the p99 latency of the calls that begin during `phase`, none of which may fail.
    async fn p99_during(&self, phase: impl Future<Output = Result<()>>) -> Result<Duration> {
        let began = Instant::now();
        phase.await?;
        let mut latencies = Vec::new();
        for call in self.load.calls().iter().filter(|call| call.began >= began) {
            if let Err(error) = &call.result {
                bail!("a call failed although no fault was injected: {error:#}");
            }
            latencies.push(call.took);
        }
        latencies.sort();
        latencies.get(latencies.len() * 99 / 100).copied().context("no call was made")
    }

    /// Returns, for each fault, the seconds until the affected keys were served under new epochs.
    async fn survive_faults(&mut self) -> Result<Map<String, Value>> {
        let mut recovery = Map::new();
        self.register(NODES, 0).await?;
        self.servers[NODES].signal(Signal::KILL)?;
        recovery.insert("instance_kill".into(), self.until_served(Some(NODES)).await?.into());

        // These faults overlap, because the paused instance keeps its keys until the handoff times out. Until now, each server's
        // home is the node with its number.
        self.servers[0].signal(Signal::STOP)?;
        self.network.isolate(Some(1));
        let (paused, isolated) = tokio::try_join!(self.until_served(Some(0)), self.until_served(Some(1)))?;
        recovery.insert("instance_pause".into(), paused.into());
        recovery.insert("partition".into(), isolated.into());
        self.servers[0].signal(Signal::CONT)?;
        self.network.isolate(None);

        let (server, node) = self.busy_home().await?;
        self.cluster.signal(node, Signal::STOP)?;
        recovery.insert("node_pause".into(), self.until_served(Some(server)).await?.into());
        self.cluster.signal(node, Signal::CONT)?;

        let (server, node) = self.busy_home().await?;
        self.cluster.kill(node)?;
        recovery.insert("node_kill".into(), self.until_served(Some(server)).await?.into());
        Ok(recovery)
    }

    async fn connect(&self, node: usize) -> Result<Client> {
        Ok(Client::builder().servers([&self.cluster.addresses()[node]]).timeout(TIMEOUT).connect().await?)
    }

    /// Registers a server with `node` as its home, and waits until it serves a key.
    async fn register(&self, server: usize, node: usize) -> Result<()> {
        let kind = Some(health_check::Kind::HttpPath("/".into()));
        let check = HealthCheck { kind, interval_ms: 500, unhealthy_after: 3, ..HealthCheck::default() };
        let services = self.connect(node).await?.services();
        services
            .instance(SERVICE, &self.servers[server].address)
            .check(check)
            .ttl(Duration::ZERO)
            .register_once()
            .await?;
        self.until("a new instance serves a key", || !self.keys_of(server).is_empty()).await
    }

    /// Waits until the cluster is healthy, and returns a server that owns a key together with its home node.
    async fn busy_home(&mut self) -> Result<(usize, usize)> {
        self.cluster.wait_healthy(TIMEOUT).await?;
        self.until_served(None).await?;
        let server = (0..NODES).max_by_key(|server| self.keys_of(*server).len()).context("there are servers")?;
        let instances = self.connect(0).await?.services().describe(SERVICE).await?.instances;
        let instance = instances.iter().find(|instance| instance.address == self.servers[server].address);
        let home = &instance.context("the instance is registered")?.home;
        Ok((server, self.cluster.names().iter().position(|name| name == home).context("its home is a node")?))
    }

    /// Returns the keys that a server was the last to read, with their epochs.
    fn keys_of(&self, server: usize) -> Vec<(String, u64)> {
        let ledger = self.store.ledger();
        let owned = ledger.rows.iter().filter(|(_, row)| row.owner == self.servers[server].name);
        owned.map(|(key, row)| (key.clone(), row.epoch)).collect()
    }

    /// Waits until the keys of the `affected` server have new epochs and a new call has succeeded for every key. Returns the
    /// seconds until the new epochs.
    async fn until_served(&self, affected: Option<usize>) -> Result<f64> {
        let began = Instant::now();
        let keys = affected.map(|server| self.keys_of(server));
        ensure!(keys.as_ref().is_none_or(|keys| !keys.is_empty()), "the fault affects no key");
        let has_moved = |(key, epoch): &(String, u64)| self.store.ledger().rows[key].epoch > *epoch;
        self.until("the affected keys have new epochs", || keys.iter().flatten().all(has_moved)).await?;
        let moved_after = began.elapsed();
        let is_served = || {
            let calls = self.load.calls();
            let served = calls.iter().filter(|call| call.began >= began && call.result.is_ok());
            served.map(|call| &call.key).collect::<BTreeSet<_>>().len() as u64 == KEYS
        };
        self.until("every key is served", is_served).await?;
        Ok((moved_after.as_secs_f64() * 10.0).round() / 10.0)
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) -> Result<()> {
        let began = Instant::now();
        while !holds() {
            if began.elapsed() > TIMEOUT {
                let calls = self.load.calls();
                let last_error = calls.iter().rev().find_map(|call| call.result.as_ref().err());
                bail!("timed out waiting until {what}; the last failed call: {last_error:?}");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }
}
