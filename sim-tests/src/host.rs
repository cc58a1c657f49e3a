//! The turmoil implementation of `Host`, which `weft_node::run` gets in a simulation.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::limits::FEATURE_LEVEL;
use weft_host::threads::Threads;
use weft_host::{BlockingWork, BoxFuture, Connection, Disk, Host, Listener, SocketBuffers, Workers};

use crate::disk::SimDisk;
use crate::firewall::Firewall;
use crate::history::History;
use crate::net::{self, SimListener, SimUdp};

/// How often a blocked task checks whether its hung disk has recovered.
const HANG_POLL: Duration = Duration::from_millis(10);

/// The harness's handle to a node: its disk and fault settings, which persist across restarts.
pub struct NodeControl {
    /// The simulated host's name.
    pub name: String,
    /// Its disk.
    pub disk: SimDisk,
    /// How far its wall clock is off, in milliseconds.
    pub skew_ms: AtomicI64,
    /// Datagrams lost, per thousand.
    pub loss_per_mille: AtomicU32,
    /// Datagrams duplicated, per thousand.
    pub double_per_mille: AtomicU32,
    /// The highest feature level that the node supports from its next start.
    pub feature_level: AtomicU32,
    /// Whether the operator runs `weft recover` on the node before its next start.
    pub recovers: AtomicBool,
    /// The history in which the node's sockets record their closes.
    pub(crate) history: OnceLock<History>,
    pub(crate) firewall: Firewall,
    aborted: Mutex<Option<String>>,
    stop: Mutex<CancellationToken>,
    rng: Mutex<StdRng>,
    sockets: Mutex<Vec<Arc<net::BoundSocket>>>,
}

impl NodeControl {
    /// Creates the state of a node that has never run.
    pub fn new(name: &str, seed: u64) -> Arc<NodeControl> {
        Arc::new(NodeControl {
            name: name.to_owned(),
            disk: SimDisk::default(),
            skew_ms: AtomicI64::new(0),
            loss_per_mille: AtomicU32::new(0),
            double_per_mille: AtomicU32::new(0),
            feature_level: AtomicU32::new(FEATURE_LEVEL),
            recovers: AtomicBool::new(false),
            history: OnceLock::new(),
            firewall: Firewall::default(),
            aborted: Mutex::new(None),
            stop: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            sockets: Mutex::default(),
        })
    }

    /// The node's random generator.
    pub fn rng(&self) -> MutexGuard<'_, StdRng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn opened(&self, socket: Arc<net::BoundSocket>) {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner).push(socket);
    }

    /// Closes the sockets that the previous process left open. Call it on the simulated host, before the node starts.
    pub fn close_sockets(&self) {
        let sockets = std::mem::take(&mut *self.sockets.lock().unwrap_or_else(PoisonError::into_inner));
        sockets.iter().for_each(|socket| socket.close());
    }

    /// Returns the shutdown token for a newly started process.
    pub(crate) fn begin(&self) -> CancellationToken {
        let stop = CancellationToken::new();
        *self.stop.lock().unwrap_or_else(PoisonError::into_inner) = stop.clone();
        stop
    }

    /// Requests a graceful shutdown, as SIGTERM does.
    pub fn stop(&self) {
        self.stop.lock().unwrap_or_else(PoisonError::into_inner).cancel();
    }

    /// Returns and clears the reason for the process's abort, if it aborted.
    pub fn take_abort(&self) -> Option<String> {
        self.aborted.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Returns whether the process has aborted. It must not send anything until the harness removes it.
    pub(crate) fn is_gone(&self) -> bool {
        self.aborted.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// How many copies of a datagram reach the network.
    pub(crate) fn copies(&self) -> u32 {
        let loss = self.loss_per_mille.load(Ordering::Relaxed);
        let double = self.double_per_mille.load(Ordering::Relaxed);
        if loss == 0 && double == 0 {
            return 1;
        }
        let roll = self.rng().random_range(0..1000);
        if roll < loss { 0 } else { 1 + u32::from(roll >= 1000 - double) }
    }

    /// Draws the thread counts of one process. All its tasks share a thread, but the counts decide how many connections it opens to
    /// each peer, so those differ between peers and change with a restart.
    fn draw_threads(&self) -> Threads {
        let (lanes, workers) = [(1, 1), (1, 2), (2, 4), (3, 3)][self.rng().random_range(0..4)];
        Threads { lanes, workers }
    }

    /// Draws the latency of one piece of disk work: usually zero, occasionally up to 60 ms.
    fn disk_delay(&self) -> Duration {
        let mut rng = self.rng();
        Duration::from_millis(match rng.random_range(0..1000) {
            0..600 => 0,
            600..980 => 1,
            980..998 => rng.random_range(2..10),
            _ => rng.random_range(10..60),
        })
    }
}

/// The payload of the unwinding that ends an aborted process; `resume_unwind` calls no panic hook.
pub(crate) struct Aborted;

/// The `Host` of one process of a simulated node.
pub struct SimHost {
    control: Arc<NodeControl>,
    disk: Arc<dyn Disk>,
    threads: Threads,
}

impl SimHost {
    /// Creates the host for a newly started process.
    pub fn new(control: Arc<NodeControl>) -> Arc<SimHost> {
        let threads = control.draw_threads();
        Arc::new(SimHost { disk: control.disk.mount(), control, threads })
    }
}

impl Host for SimHost {
    fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        mut config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        Box::pin(async move {
            let mut seed = [0; 32];
            self.entropy(&mut seed);
            config.rng_seed(Some(seed));
            let socket = SimUdp::bind(self.control.clone(), bind).await?;
            let runtime = Arc::new(quinn::TokioRuntime);
            Ok((quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?, buffers))
        })
    }

    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = SimListener::bind(self.control.clone(), bind).await?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let stream = net::connect(Some(self.control.clone()), to).await?;
            let remote = stream.remote()?;
            Ok(Connection { io: Box::new(stream), remote })
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { resolve(name).map(|at| vec![at]) })
    }

    fn threads(&self) -> Threads {
        self.threads
    }

    fn wall(&self) -> Millis {
        let now = turmoil::since_epoch().unwrap_or(crate::entropy::EPOCH).as_millis() as i64;
        Millis(now + self.control.skew_ms.load(Ordering::Relaxed))
    }

    fn entropy(&self, buffer: &mut [u8]) {
        self.control.rng().fill_bytes(buffer);
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        let control = self.control.clone();
        Box::pin(async move {
            while control.disk.faults().hangs {
                tokio::time::sleep(HANG_POLL).await;
            }
            let delay = control.disk_delay();
            let slow = control.disk.faults().slow;
            // Wait both before and after the work, so that a crash can find it done but not yet reported.
            tokio::time::sleep(delay / 2 + slow).await;
            let before = control.disk.calls();
            let syncs = control.disk.syncs();
            work();
            let syncing = control.disk.faults().slow_sync * control.disk.syncs().saturating_sub(syncs) as u32;
            // Every further call in the work adds the latency again, until the fault ends.
            for _ in 1..control.disk.calls().wrapping_sub(before) {
                match control.disk.faults().slow {
                    Duration::ZERO => break,
                    slow => tokio::time::sleep(slow).await,
                }
            }
            tokio::time::sleep(delay - delay / 2 + syncing).await;
        })
    }

    fn spawn(&self, _on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        tokio::spawn(until_abort(task))
    }

    fn abort(&self, reason: &str) -> ! {
        tracing::warn!(node = self.control.name, reason, "abort");
        *self.control.aborted.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
        self.control.disk.process_gone();
        resume_unwind(Box::new(Aborted))
    }
}

/// Runs a task. If it aborts the process, the future stays pending until the harness removes the process.
pub(crate) async fn until_abort<T>(task: impl Future<Output = T>) -> T {
    match AssertUnwindSafe(task).catch_unwind().await {
        Ok(output) => output,
        Err(payload) if payload.is::<Aborted>() => std::future::pending().await,
        Err(payload) => resume_unwind(payload),
    }
}

/// Resolves `host:port` with turmoil's DNS.
pub(crate) fn resolve(name: &str) -> io::Result<SocketAddr> {
    if let Ok(at) = name.parse() {
        return Ok(at);
    }
    let (host, port) = name.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
    let port = port.parse().map_err(|_| io::ErrorKind::InvalidInput)?;
    Ok(SocketAddr::new(turmoil::lookup(host), port))
}

/// Advances the simulation by one tick. A panic caused by a node's abort is not an error: `take_abort` reports it.
///
/// # Errors
/// turmoil's error, or the text of a panic in simulated code.
pub fn step(sim: &mut turmoil::Sim<'_>, controls: &[Arc<NodeControl>]) -> Result<bool, String> {
    match std::panic::catch_unwind(AssertUnwindSafe(|| sim.step())) {
        Ok(result) => result.map_err(|error| error.to_string()),
        // tokio's runtime has shut down because a task that the Host did not spawn has aborted the process.
        Err(_) if controls.iter().any(|control| control.is_gone()) => Ok(false),
        Err(payload) => {
            let text = payload.downcast_ref::<String>().cloned();
            let text = text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(format!("panic: {}", text.unwrap_or_default()))
        }
    }
}
