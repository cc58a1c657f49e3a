//! The threads of a production node: Raft threads (lanes) for work that other nodes wait for, and workers for client
//! traffic. A node with several Raft threads also has a control thread and a storage thread.
//!
//! Source: docs/adr/007-threads.md.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

use super::Workers;

/// A new runtime waits for its workers for at most this many pauses, which is 5 s or more. Only the thread names depend
/// on it.
const WORKERS_CHECKS_MAX: u32 = 50_000;
const WORKERS_PAUSE: Duration = Duration::from_micros(100);

/// The number of threads of each kind, not counting those for blocking work. 0 selects a default for this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Threads {
    /// Raft threads, each with its own run queue and timers.
    pub lanes: usize,
    /// Client workers, which share their tasks by work stealing.
    pub workers: usize,
}

impl Threads {
    /// One thread of each kind.
    pub const SINGLE: Threads = Threads { lanes: 1, workers: 1 };

    /// Replaces each 0 with the default for this number of CPUs.
    fn for_processors(self, processors: usize) -> Threads {
        let or = |given: usize, default: usize| if given == 0 { default } else { given };
        Threads { lanes: or(self.lanes, processors.div_ceil(2)), workers: or(self.workers, processors) }
    }
}

/// Creates the runtime of one Raft thread. It has a single worker, because a commit is a chain of short tasks that each
/// wake the next, and the thread that is already awake starts that task sooner than a second thread would.
///
/// # Errors
/// Fails if the thread cannot be created.
pub fn lane() -> io::Result<Runtime> {
    // tokio's current-thread runtime makes a system call for each task that another thread wakes. The multi-thread
    // runtime does so only if its worker is parked.
    runtime("weft-lane", 1)
}

/// Creates the runtime of a client process.
///
/// # Errors
/// Fails if the threads cannot be created.
pub fn of_client() -> io::Result<Runtime> {
    runtime("weft-client", processors())
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// Creates a runtime whose workers are named `workers` and whose other threads are named `weft-blocking`. The system
/// truncates names to 15 characters.
fn runtime(workers: &'static str, count: usize) -> io::Result<Runtime> {
    let built = Arc::new(AtomicBool::new(false));
    let is_built = built.clone();
    let name = move || {
        let name = if is_built.load(Ordering::Relaxed) { "weft-blocking" } else { workers };
        name.to_owned()
    };
    let runtime = Builder::new_multi_thread().worker_threads(count).thread_name_fn(name).enable_all().build()?;
    // tokio queues its workers' loops like any blocking work, for whichever thread starts first. So no other thread may
    // start until every worker is running, which shows when it parks for the first time.
    let metrics = runtime.metrics();
    for _ in 0..WORKERS_CHECKS_MAX {
        if (0..count).all(|worker| metrics.worker_park_count(worker) > 0) {
            break;
        }
        std::thread::sleep(WORKERS_PAUSE);
    }
    built.store(true, Ordering::Relaxed);
    Ok(runtime)
}

/// The runtimes of a node that serves clients.
///
/// With a single runtime, a flood of client work could delay responses to pings until peers declare this node dead. The
/// system's scheduler is fair between threads.
pub(super) struct Runtimes {
    control: Handle,
    storage: Handle,
    lanes: Vec<Handle>,
    clients: Handle,
}

impl Runtimes {
    /// Starts the runtimes. The calling runtime becomes the control thread.
    pub(super) fn start(threads: Threads) -> io::Result<Runtimes> {
        let Threads { lanes, workers } = threads.for_processors(processors());
        let control = Handle::current();
        let clients = leak(runtime("weft-clients", workers)?);
        // On so few cores, more threads would only add wake-ups to each commit.
        if lanes == 1 {
            return Ok(Runtimes { storage: control.clone(), lanes: vec![control.clone()], control, clients });
        }
        rename_worker(&control, "weft-control");
        let storage = leak(runtime("weft-storage", 1)?);
        let lanes = (0..lanes).map(|_| lane().map(leak)).collect::<io::Result<_>>()?;
        Ok(Runtimes { control, storage, lanes, clients })
    }

    pub(super) fn of(&self, workers: Workers) -> &Handle {
        match workers {
            Workers::Core => &self.control,
            Workers::Storage => &self.storage,
            Workers::Lane(group) => &self.lanes[(group % self.lanes.len() as u64) as usize],
            Workers::Clients => &self.clients,
        }
    }

    pub(super) fn threads(&self) -> Threads {
        Threads { lanes: self.lanes.len(), workers: self.clients.metrics().num_workers() }
    }
}

/// Keeps a runtime for as long as the process lasts.
fn leak(runtime: Runtime) -> Handle {
    Box::leak(Box::new(runtime)).handle().clone()
}

/// Changes the name that Linux shows for the only worker of a runtime, which starts before the configuration is read.
#[allow(clippy::disallowed_methods, reason = "this module implements the I/O abstraction")]
fn rename_worker(runtime: &Handle, name: &'static str) {
    // Other systems lack this file.
    runtime.spawn(async move { drop(std::fs::write("/proc/thread-self/comm", name)) });
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "it stands for a library that spawns tasks")]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::Tasks;
    use crate::disk::OsDisk;
    use crate::production::Production;

    #[test]
    fn threads_are_named_by_role() {
        // Repeated, because the order in which threads start is random.
        for workers in [1, 3].repeat(100) {
            let runtime = runtime("weft-some", workers).expect("there are threads");
            let name = || std::thread::current().name().map(str::to_owned);
            let worker = runtime.spawn(async move { name() });
            let blocking = runtime.spawn_blocking(name);
            assert_eq!(runtime.block_on(worker).expect("it ends").as_deref(), Some("weft-some"));
            assert_eq!(runtime.block_on(blocking).expect("it ends").as_deref(), Some("weft-blocking"));
        }
    }

    #[test]
    fn threads_follow_the_processors_unless_a_number_is_given() {
        for (processors, lanes, workers) in [(1, 1, 1), (2, 1, 2), (3, 2, 3), (16, 8, 16)] {
            assert_eq!(Threads::default().for_processors(processors), Threads { lanes, workers });
        }
        let given = Threads { lanes: 3, workers: 5 };
        assert_eq!(given.for_processors(2), given);
    }

    /// Returns the threads of groups 0, 1, 2 and 4, and then those of control, storage and clients.
    fn threads_of_tasks(lanes: usize) -> Vec<std::thread::ThreadId> {
        lane().expect("there are threads").block_on(async {
            let host = Production::serving(Arc::new(OsDisk), Threads { lanes, workers: 1 });
            let tasks = Tasks::new(Arc::new(host.expect("there are threads")));
            let mut threads = Vec::new();
            let others = [Workers::Core, Workers::Storage, Workers::Clients];
            for workers in [0, 1, 2, 4].map(Workers::Lane).into_iter().chain(others) {
                let tasks = tasks.on(workers);
                let (sender, receiver) = tokio::sync::oneshot::channel();
                tasks.spawn("ours", async move { sender.send(std::thread::current().id()).expect("it is awaited") });
                let theirs = tasks.adopt(async { tokio::spawn(async { std::thread::current().id() }).await }).await;
                threads.push(receiver.await.expect("it runs"));
                assert_eq!(theirs.ok().as_ref(), threads.last(), "{workers:?}");
            }
            threads
        })
    }

    #[test]
    fn groups_are_spread_over_the_lanes_apart_from_control_and_storage() {
        let threads = threads_of_tasks(3);
        assert_eq!(threads[3], threads[1]);
        assert_eq!(threads.into_iter().collect::<HashSet<_>>().len(), 6);
    }

    #[test]
    fn a_single_lane_also_runs_control_and_storage() {
        let threads = threads_of_tasks(1);
        assert_eq!(threads[..6].iter().collect::<HashSet<_>>().len(), 1);
        assert_ne!(threads[6], threads[0]);
    }
}
