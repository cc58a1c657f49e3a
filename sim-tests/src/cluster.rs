//! A simulated cluster: starts, stops and restarts nodes, and injects the faults of a plan.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::Result;
use futures::TryFutureExt;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use crate::firewall::{Rule, Traffic};
use crate::history::{History, HistoryEvent};
use crate::host::{NodeControl, step};
use crate::network::Network;
use crate::node::{self, ExitedNodes};
use crate::operator;
use crate::plan::{CHALLENGE_DOWNTIME, Fault, Plan};
use crate::workload::counter::{CounterServer, CounterStore};
use crate::workload::{calls, thrift};

/// The host on which all clients run.
pub const CLIENTS: &str = "clients";
/// The hosts on which the instances of a service run.
pub const INSTANCES: [&str; 2] = ["i1", "i2"];
/// Each node's data directory.
pub const DATA: &str = "/data";
/// The minimum and maximum message latency without faults.
pub(crate) const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(4));
/// The delay before a node that exited is restarted.
const RESTART: Duration = Duration::from_millis(500);
/// How often the harness checks whether an operator has begun its leadership transfers.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A node that exits more often than this counts as permanently broken, and is not restarted.
const RESTARTS_MAX: u32 = 20;

/// The nodes under simulation.
pub struct Cluster<'a> {
    /// turmoil's simulation; the harness adds its clients.
    pub sim: turmoil::Sim<'a>,
    /// Each node's disk and fault settings.
    pub controls: Vec<Arc<NodeControl>>,
    history: History,
    ended: ExitedNodes,
    network: Network,
    addresses: Vec<IpAddr>,
    servers: Vec<String>,
    clients: IpAddr,
    instances: [IpAddr; 2],
    down: Vec<bool>,
    disks_lie: bool,
    restarts: Vec<u32>,
    due: Vec<(Duration, ScheduledAction)>,
    rng: StdRng,
    /// The number of operator clients started so far, which gives each a unique host name.
    operators: u32,
}

/// The paths and contents of a data directory's files.
type Files = Vec<(PathBuf, Vec<u8>)>;

/// An action that the harness has scheduled.
enum ScheduledAction {
    Start(usize),
    Unblock(Vec<IpAddr>, Vec<IpAddr>),
    Release(usize),
    ReleaseInstance(usize),
    Calm,
    Latency(Option<usize>),
    Unhang(usize),
    Unslow(usize),
    Bounce(usize),
    Unfail(usize),
    Unfill(usize),
    /// Replaces a node's data directory with an earlier copy.
    Restore {
        node: usize,
        copy: Files,
        away: Duration,
        forged: bool,
    },
    /// Injects `fault` with the delay `after`, once an operator has set `begun`.
    Strike {
        begun: Arc<AtomicBool>,
        after: Duration,
        fault: Fault,
    },
    Fault(Fault),
}

impl<'a> Cluster<'a> {
    /// Creates the nodes with their certificates and disks. They start with the first tick.
    pub fn new(plan: &Plan, history: History) -> Result<Cluster<'a>> {
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed)
            .epoch(std::time::UNIX_EPOCH + crate::entropy::EPOCH)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .udp_capacity(16_384)
            .tcp_capacity(16_384)
            .build();
        let names: Vec<String> = (1..=plan.nodes).map(|number| format!("n{number}")).collect();
        let addresses: Vec<IpAddr> = (0..plan.nodes).map(|node| sim.lookup(names[plan.host(node)].as_str())).collect();
        let clients = sim.lookup(CLIENTS);
        let control =
            |(number, name): (usize, &String)| NodeControl::new(name, plan.seed.wrapping_mul(64) + number as u64);
        let controls: Vec<Arc<NodeControl>> = names.iter().enumerate().map(control).collect();
        node::make_certificates(&controls, &addresses)?;
        let ended = ExitedNodes::default();
        for control in &controls {
            control.feature_level.store(plan.feature_level, Ordering::Relaxed);
            control.history.get_or_init(|| history.clone());
        }
        for (host, name) in names[..plan.nodes - plan.guests].iter().enumerate() {
            let here = (0..plan.nodes).filter(|node| plan.host(*node) == host);
            let here: Vec<_> = here.map(|it| (it, node::config(plan, it, &addresses), controls[it].clone())).collect();
            let ended = ended.clone();
            sim.host(name.as_str(), move || {
                let lives = here
                    .iter()
                    .cloned()
                    .map(|(it, config, control)| node::run_process(it, config, control, ended.clone()));
                try_join_all(lives).map_ok(drop)
            });
        }
        for late in &addresses[plan.bootstrap_nodes()..] {
            sim.crash(*late);
        }
        let instances = INSTANCES.map(|name| sim.lookup(name));
        let store = CounterStore::default();
        for name in INSTANCES {
            let history = history.clone();
            let counter = CounterServer { name: name.to_owned(), history: history.clone(), store: store.clone() };
            sim.host(name, move || {
                let grpc = calls::instance(history.clone(), name.to_owned());
                let thrift = thrift::instance(history.clone(), name.to_owned());
                let counter = counter.clone().serve();
                async move { Ok(tokio::try_join!(grpc, thrift, counter).map(drop)?) }
            });
        }
        let due = plan.faults.iter().map(|(at, fault)| (*at, ScheduledAction::Fault(fault.clone()))).collect();
        Ok(Cluster {
            sim,
            controls,
            history,
            ended,
            network: Network::default(),
            servers: (0..plan.nodes).map(|it| format!("{}:{}", addresses[it], node::port(plan, it))).collect(),
            addresses,
            clients,
            instances,
            down: (0..plan.nodes).map(|node| node >= plan.bootstrap_nodes()).collect(),
            disks_lie: plan.disks_lie,
            restarts: vec![0; plan.nodes],
            due,
            rng: StdRng::seed_from_u64(plan.seed ^ 0xD1CE),
            operators: 0,
        })
    }

    /// Returns each node's client address.
    pub fn client_addresses(&self) -> Vec<String> {
        self.servers.clone()
    }

    /// Returns the addresses of the instances' hosts.
    pub fn instance_addresses(&self) -> Vec<IpAddr> {
        self.instances.to_vec()
    }

    /// Starts the fault schedule: the plan's times count from this moment.
    pub fn begin(&mut self) {
        let now = self.sim.elapsed();
        self.due.iter_mut().for_each(|(at, _)| *at += now);
        for control in &self.controls {
            control.disk.set_faults(|faults| faults.lies = self.disks_lie);
        }
    }

    /// Advances the simulation by one tick and handles nodes that exited. With `storm`, also runs the scheduled actions
    /// that are due. Returns whether all clients have finished.
    ///
    /// # Errors
    /// A panic in simulated code.
    pub fn tick(&mut self, storm: bool) -> Result<bool> {
        let finished = step(&mut self.sim, &self.controls).map_err(anyhow::Error::msg)?;
        for node in 0..self.controls.len() {
            if let Some(reason) = self.controls[node].take_abort() {
                self.handle_exit(node, &format!("aborted: {reason}"));
            }
        }
        let ended = std::mem::take(&mut *self.ended.lock().unwrap_or_else(PoisonError::into_inner));
        for (node, reason) in ended {
            if !self.down[node] {
                self.handle_exit(node, &reason);
            }
        }
        if storm {
            let now = self.sim.elapsed();
            while let Some(next) = self.due.iter().position(|(at, _)| *at <= now) {
                let (_, due) = self.due.remove(next);
                self.execute(due);
            }
        }
        Ok(finished)
    }

    /// Starts a fault at the next tick, for a scenario that chooses its target while it runs.
    pub fn inject(&mut self, fault: Fault) {
        self.schedule(Duration::ZERO, ScheduledAction::Fault(fault));
    }

    /// Ends all active faults, cancels the scheduled ones, and restarts the nodes that faults have stopped.
    pub fn heal(&mut self) {
        self.note("heal");
        for (_, due) in std::mem::take(&mut self.due) {
            if !matches!(due, ScheduledAction::Fault(_) | ScheduledAction::Strike { .. }) {
                self.execute(due);
            }
        }
        for control in &self.controls {
            control.disk.set_faults(|faults| {
                let lies = faults.lies;
                *faults = crate::disk::Faults { lies, ..Default::default() };
            });
        }
    }

    /// Destroys the data directories of all nodes except `survivor`, on which `weft recover` runs. Then all nodes start again.
    pub fn destroy(&mut self, survivor: Option<usize>) {
        self.note(&format!("the cluster is destroyed; survivor: {survivor:?}"));
        for node in 0..self.controls.len() {
            if !self.down[node] {
                self.stop(node);
            }
            match survivor == Some(node) {
                true => self.controls[node].recovers.store(true, Ordering::Relaxed),
                false => self.controls[node].disk.clear(DATA.as_ref()),
            }
            self.schedule(RESTART, ScheduledAction::Start(node));
        }
    }

    /// Returns whether a node's process is not running.
    pub(crate) fn is_down(&self, node: usize) -> bool {
        self.down[node]
    }

    /// Returns whether a node has exited too often to be restarted.
    pub fn is_broken(&self, node: usize) -> bool {
        self.restarts[node] > RESTARTS_MAX
    }

    fn note(&self, text: &str) {
        tracing::info!(at = ?self.sim.elapsed(), "fault: {text}");
        let at_us = self.sim.elapsed().as_micros() as u64;
        self.history.add_at(at_us, "harness", HistoryEvent::Fault { text: text.to_owned() });
    }

    fn schedule(&mut self, after: Duration, due: ScheduledAction) {
        self.due.push((self.sim.elapsed() + after, due));
    }

    fn handle_exit(&mut self, node: usize, reason: &str) {
        self.note(&format!("{} ended: {reason}", self.controls[node].name));
        self.stop(node);
        self.restarts[node] += 1;
        if reason.contains("is an old copy") {
            // Apply the remedy that the error message gives the operator.
            self.note(&format!("{} gets an empty data directory", self.controls[node].name));
            self.controls[node].disk.clear(DATA.as_ref());
        }
        if !self.is_broken(node) {
            self.schedule(RESTART, ScheduledAction::Start(node));
        }
    }

    /// Kills a node's process. Its writes survive, as they would in the page cache.
    fn stop(&mut self, node: usize) {
        self.controls[node].disk.process_gone();
        self.sim.crash(self.addresses[node]);
        // A task that was dropped may have hit the invalidated disk handle and aborted again.
        self.controls[node].take_abort();
        self.down[node] = true;
    }

    fn all_hosts(&self) -> Vec<IpAddr> {
        self.addresses.iter().copied().chain([self.clients]).chain(self.instances).collect()
    }

    fn others(&self, nodes: &[usize], clients: bool) -> Vec<IpAddr> {
        let others = self.addresses.iter().enumerate().filter(|(node, _)| !nodes.contains(node)).map(|(_, ip)| *ip);
        others.chain(clients.then_some(self.clients)).collect()
    }

    fn execute(&mut self, due: ScheduledAction) {
        match due {
            ScheduledAction::Fault(fault) => self.fault(fault),
            ScheduledAction::Start(node) if self.down[node] => {
                self.note(&format!("{} starts", self.controls[node].name));
                self.down[node] = false;
                self.sim.bounce(self.addresses[node]);
            }
            ScheduledAction::Start(_) => {}
            ScheduledAction::Unblock(from, to) => {
                self.note("network restored");
                self.network.unblock(&self.sim, &from, &to);
            }
            ScheduledAction::Release(node) => {
                self.note(&format!("{} resumes", self.controls[node].name));
                self.network.release(&self.sim, self.addresses[node], &self.all_hosts());
            }
            ScheduledAction::ReleaseInstance(instance) => {
                self.network.release(&self.sim, self.instances[instance], &self.all_hosts())
            }
            ScheduledAction::Calm => self.set_loss(0, 0),
            ScheduledAction::Latency(node) => self.set_latency(node, LATENCY.1),
            ScheduledAction::Unslow(node) => self.controls[node]
                .disk
                .set_faults(|faults| (faults.slow, faults.slow_sync) = (Duration::ZERO, Duration::ZERO)),
            ScheduledAction::Bounce(instance) => self.sim.bounce(self.instances[instance]),
            ScheduledAction::Restore { node, copy, away, forged } => self.restore(node, &copy, away, forged),
            ScheduledAction::Strike { begun, after, fault } => match begun.load(Ordering::Acquire) {
                true => self.schedule(after, ScheduledAction::Fault(fault)),
                false => self.schedule(POLL_INTERVAL, ScheduledAction::Strike { begun, after, fault }),
            },
            ScheduledAction::Unhang(node) => self.controls[node].disk.set_faults(|faults| faults.hangs = false),
            ScheduledAction::Unfail(node) => self.controls[node].disk.set_faults(|faults| faults.fails = false),
            ScheduledAction::Unfill(node) => self.controls[node].disk.set_faults(|faults| {
                faults.capacity = crate::disk::Faults::default().capacity;
            }),
        }
    }

    fn fault(&mut self, fault: Fault) {
        let blocks = matches!(
            fault,
            Fault::PowerLoss { .. }
                | Fault::Partition { .. }
                | Fault::Cut { .. }
                | Fault::OneWay { .. }
                | Fault::Deaf { .. }
        );
        if blocks && self.network.holds() {
            return; // turmoil cannot block and hold at once
        }
        self.note(&format!("{fault:?}"));
        match fault {
            Fault::PowerLoss { nodes, away } => self.lose_power(&nodes, away),
            Fault::Kill { node, away } => {
                if !self.down[node] {
                    self.stop(node);
                    self.schedule(away, ScheduledAction::Start(node));
                }
            }
            Fault::Replace { node, away } => {
                if !self.down[node] {
                    self.stop(node);
                    self.controls[node].disk.clear(DATA.as_ref());
                    self.schedule(away, ScheduledAction::Start(node));
                }
            }
            // The node exits once it has drained, and is then restarted.
            Fault::Stop { node } => self.controls[node].stop(),
            Fault::Instance { instance, away } => {
                self.sim.crash(self.instances[instance]);
                self.schedule(away, ScheduledAction::Bounce(instance));
            }
            Fault::InstancePause { instance, lasts } => {
                if self.network.hold(&self.sim, self.instances[instance], &self.all_hosts()) {
                    self.schedule(lasts, ScheduledAction::ReleaseInstance(instance));
                }
            }
            Fault::Pause { node, lasts } => {
                if self.network.hold(&self.sim, self.addresses[node], &self.all_hosts()) {
                    self.schedule(lasts, ScheduledAction::Release(node));
                }
            }
            Fault::Partition { side, clients, lasts } => {
                let one: Vec<IpAddr> = side.iter().map(|node| self.addresses[*node]).collect();
                let other = self.others(&side, clients);
                self.part(one, other, lasts);
            }
            Fault::Cut { nodes: [one, other], lasts } => {
                self.part(vec![self.addresses[one]], vec![self.addresses[other]], lasts);
            }
            Fault::OneWay { from, lasts } => {
                let to = self.others(&[from], false);
                let from = vec![self.addresses[from]];
                self.network.block(&self.sim, &from, &to);
                self.schedule(lasts, ScheduledAction::Unblock(from, to));
            }
            Fault::Deaf { node, lasts } => {
                let from = self.others(&[node], false);
                let to = vec![self.addresses[node]];
                self.network.block(&self.sim, &from, &to);
                self.schedule(lasts, ScheduledAction::Unblock(from, to));
            }
            Fault::Firewall(rules) => {
                for Rule { from, to, traffic } in rules {
                    self.controls[from].firewall.add(self.addresses[to], traffic);
                    if traffic == Traffic::Tcp {
                        self.controls[to].firewall.add(self.addresses[from], traffic);
                    }
                }
            }
            Fault::Loss { lost_per_mille, doubled_per_mille, lasts } => {
                self.set_loss(lost_per_mille, doubled_per_mille);
                self.schedule(lasts, ScheduledAction::Calm);
            }
            Fault::Delay { up_to, lasts } => {
                self.set_latency(None, up_to);
                self.schedule(lasts, ScheduledAction::Latency(None));
            }
            Fault::BitFlip { node, seed } => self.corrupt_files(node, seed, &["seg", "bodies", "wal"], 1),
            Fault::CorruptSegments { node, seed } => self.corrupt_files(node, seed, &["seg"], usize::MAX),
            Fault::FailingDisk { node, lasts } => {
                self.controls[node].disk.set_faults(|faults| faults.fails = true);
                self.schedule(lasts, ScheduledAction::Unfail(node));
            }
            Fault::FullDisk { node, free_bytes, lasts } => {
                self.controls[node].disk.set_free_bytes(free_bytes);
                self.schedule(lasts, ScheduledAction::Unfill(node));
            }
            Fault::Join { node } => self.execute(ScheduledAction::Start(node)),
            Fault::HungDisk { node, lasts } => {
                self.controls[node].disk.set_faults(|faults| faults.hangs = true);
                self.schedule(lasts, ScheduledAction::Unhang(node));
            }
            Fault::SlowDisk { node, by, lasts } => {
                self.controls[node].disk.set_faults(|faults| faults.slow = by);
                self.schedule(lasts, ScheduledAction::Unslow(node));
            }
            Fault::SlowSyncs { node, by, lasts } => {
                self.controls[node].disk.set_faults(|faults| faults.slow_sync = by);
                self.schedule(lasts, ScheduledAction::Unslow(node));
            }
            Fault::SlowLinks { node, up_to, lasts } => {
                self.set_latency(Some(node), up_to);
                self.schedule(lasts, ScheduledAction::Latency(Some(node)));
            }
            Fault::OldDisk { node, later, away, forged } => {
                let copy = self.data_of(node);
                self.schedule(later, ScheduledAction::Restore { node, copy, away, forged });
            }
            Fault::DeadSuccessor { node, after, paused, away } => {
                let fault = match paused {
                    true => Fault::Pause { node, lasts: away },
                    false => Fault::Kill { node, away },
                };
                self.strike_successor(node, after, fault);
            }
            Fault::Challenge { node, patience } => {
                let begun = Arc::new(AtomicBool::new(false));
                let challenge =
                    operator::Challenge { node, patience, begun: begun.clone(), history: self.history.clone() };
                self.operate(|servers, seed| challenge.run(servers, seed));
                let fault = Fault::Kill { node, away: CHALLENGE_DOWNTIME };
                self.schedule(POLL_INTERVAL, ScheduledAction::Strike { begun, after: Duration::ZERO, fault });
            }
            Fault::Burst { bytes } => self.operate(|servers, seed| operator::publish_burst(servers, bytes, seed)),
            Fault::Drain { node } => {
                let name = self.controls[node].name.clone();
                let history = self.history.clone();
                self.operate(|servers, seed| operator::drain(servers, name, seed, history));
            }
            Fault::Version { node, feature_level } => {
                self.controls[node].feature_level.store(feature_level, Ordering::Relaxed);
                self.controls[node].stop();
            }
            Fault::Finalize => {
                let history = self.history.clone();
                self.operate(|servers, seed| operator::finalize(servers, seed, history));
            }
            Fault::Clock { node, by_ms } => {
                self.controls[node].skew_ms.fetch_add(by_ms, Ordering::Relaxed);
            }
        }
    }

    /// Runs an operator's task as a client that may use any node.
    fn operate<F: Future<Output = ()> + 'static>(&mut self, task: impl FnOnce(Vec<String>, u64) -> F) {
        let done = task(self.client_addresses(), self.rng.random());
        self.operators += 1;
        self.sim.client(format!("operator-{}", self.operators), async move {
            done.await;
            Ok(())
        });
    }

    /// Has an operator transfer all shards to `node`, and injects `fault` during the transfer.
    fn strike_successor(&mut self, node: usize, after: Duration, fault: Fault) {
        let begun = Arc::new(AtomicBool::new(false));
        let mut servers = self.client_addresses();
        servers.remove(node);
        let successor = self.controls[node].name.clone();
        let seed = self.rng.random();
        let transfer = operator::transfer_all_shards(servers, successor, seed, begun.clone());
        self.operators += 1;
        self.sim.client(format!("operator-{}", self.operators), async move {
            transfer.await;
            Ok(())
        });
        self.schedule(POLL_INTERVAL, ScheduledAction::Strike { begun, after, fault });
    }

    /// Silences the nodes at once. Unlike after a kill, no kernel closes their connections.
    fn lose_power(&mut self, nodes: &[usize], away: Duration) {
        let nodes: Vec<usize> = nodes.iter().copied().filter(|node| !self.down[*node]).collect();
        let dark: Vec<IpAddr> = nodes.iter().map(|node| self.addresses[*node]).collect();
        let everyone = self.all_hosts();
        self.network.block(&self.sim, &dark, &everyone);
        for node in nodes {
            self.stop(node);
            self.controls[node].disk.lose_power(&mut self.rng);
            self.schedule(away, ScheduledAction::Start(node));
        }
        self.schedule(away, ScheduledAction::Unblock(dark, everyone));
    }

    /// Stops the node, flips one bit in each of up to `files_max` data files with these extensions, and schedules a
    /// restart.
    fn corrupt_files(&mut self, node: usize, seed: u64, extensions: &[&str], files_max: usize) {
        if self.down[node] {
            return;
        }
        self.stop(node);
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = &self.controls[node].disk;
        let holds_data = |path: &PathBuf| {
            let extension = path.extension().and_then(|extension| extension.to_str());
            path.starts_with(DATA) && extension.is_some_and(|extension| extensions.contains(&extension))
        };
        let mut files: Vec<(PathBuf, u64)> =
            disk.files().into_iter().filter(|(path, bytes)| holds_data(path) && *bytes > 0).collect();
        for _ in 0..files_max.min(files.len()) {
            let (path, bytes) = files.remove(rng.random_range(0..files.len()));
            let at = rng.random_range(0..bytes);
            if disk.flip(&path, at, rng.random_range(0..8)).is_ok() {
                self.note(&format!("{}: a bit of {} at {at} has flipped", self.controls[node].name, path.display()));
            }
        }
        self.schedule(RESTART, ScheduledAction::Start(node));
    }

    fn data_of(&self, node: usize) -> Files {
        let disk = &self.controls[node].disk;
        let files = disk.files().into_iter().filter(|(path, _)| path.starts_with(DATA));
        files.filter_map(|(path, _)| Some((path.clone(), disk.contents(&path).ok()?))).collect()
    }

    /// Replaces the data directory with `copy`. With `forged`, the files that record the node's starts stay current.
    fn restore(&mut self, node: usize, copy: &Files, away: Duration, forged: bool) {
        if !self.down[node] {
            self.stop(node);
            self.schedule(away, ScheduledAction::Start(node));
        }
        self.note(&format!("{} has an old disk", self.controls[node].name));
        let disk = &self.controls[node].disk;
        let kept: Files = self.data_of(node).into_iter().filter(|(path, _)| forged && records_starts(path)).collect();
        disk.clear(DATA.as_ref());
        let back = copy.iter().filter(|(path, _)| !forged || !records_starts(path)).chain(&kept);
        for (path, bytes) in back {
            disk.place(path, bytes).expect("a file can be placed");
        }
    }

    fn set_loss(&mut self, lost: u32, doubled: u32) {
        for control in &self.controls {
            control.loss_per_mille.store(lost, Ordering::Relaxed);
            control.double_per_mille.store(doubled, Ordering::Relaxed);
        }
    }

    /// Blocks messages in both directions between two sets of hosts.
    fn part(&mut self, one: Vec<IpAddr>, other: Vec<IpAddr>, lasts: Duration) {
        self.network.block(&self.sim, &one, &other);
        self.network.block(&self.sim, &other, &one);
        self.schedule(lasts, ScheduledAction::Unblock(one.clone(), other.clone()));
        self.schedule(lasts, ScheduledAction::Unblock(other, one));
    }

    /// Sets the maximum latency of all links, or of one node's links.
    fn set_latency(&mut self, node: Option<usize>, up_to: Duration) {
        let everyone = self.all_hosts();
        let concerned = |ip: &IpAddr| node.is_none_or(|node| *ip == self.addresses[node]);
        for (number, a) in everyone.iter().enumerate() {
            for b in everyone[number + 1..].iter().filter(|b| concerned(a) || concerned(b)) {
                self.sim.set_link_max_message_latency(*a, *b, up_to);
            }
        }
    }
}

/// Returns whether a file records how often the node has started.
fn records_starts(path: &std::path::Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("FORMAT"))
}
