//! The I/O abstraction: disks, sockets, clocks, random numbers and tasks.
//!
//! Nodes do their I/O through [`Host`], so production and simulation run the same code. The `production` module
//! implements it for the operating system, `sim-tests` for turmoil, and `testing` for unit tests, with an in-memory
//! disk that can crash.
//!
//! [`Tasks`] spawns named tasks that are cancelled when the node stops. [`Workers`] selects their threads: Raft threads
//! for work that other nodes wait for, and client workers for work that clients cause (`threads`). [`Acceptor`] is the
//! accept loop of the client listeners, and [`Stage`] attributes CPU time. [`Subtask`], [`Bundle`] and `instants`
//! reduce wake-ups. Any task can report to [`capacity`] that it has reached a limit.
//!
//! # Invariants
//!
//! - [`Disk`] and [`DiskFile`] calls block, so they must run inside `run_blocking`. Simulated disks panic anywhere
//!   else.
//! - File data is durable only after `sync_data`. A creation, rename or removal is durable only after `sync_dir`.
//! - Running out of file descriptors is a retryable error, not a disk failure (`descriptors`).
//! - The wall clock may jump.

use std::any::Any;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub mod accept;
pub mod blocking;
mod bundle;
pub mod capacity;
mod connect;
pub mod descriptors;
pub mod disk;
mod fair_shares;
mod hang_up;
pub mod instants;
mod muting;
pub mod production;
mod setting;
pub mod stage;
mod subtask;
pub mod task_times;
pub mod tasks;
pub mod testing;
pub mod threads;
mod time_wait;
mod volatile;
mod yield_once;

pub use accept::{AcceptMetrics, Acceptor, ConnectionLimits, ConnectionPermit};
pub use bundle::Bundle;
pub use connect::LocalAddresses;
pub use fair_shares::{FairShare, FairShares};
pub use hang_up::{hang_up, has_peer_finished};
pub use muting::set_muted;
pub use production::{limit_unsent, move_to_this_runtime, reset, set_keepalive, set_reset_on_close, set_user_timeout};
pub use setting::{ConnectionSettings, InvalidSetting};
pub use stage::Stage;
pub use subtask::{Subtask, Unordered};
pub use tasks::Tasks;
pub use time_wait::skip_time_wait;
pub use volatile::VolatileDisk;
pub use yield_once::YieldOnce;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use weft_cluster_base::ids::Millis;

/// A boxed future, as returned by the methods of [`Host`].
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A byte stream to a client or a server: TCP in production, turmoil's TCP in simulation.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + Any {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A boxed byte stream with the address of its other end.
pub struct Connection {
    pub io: Box<dyn Io>,
    /// The address of the other end.
    pub remote: SocketAddr,
}

/// Accepts byte streams.
pub trait Listener: Send + 'static {
    /// The bound address. If port 0 was requested, it has the port that the system chose.
    fn local_addr(&self) -> SocketAddr;
    /// The next connection. Errors are transient (too many open files): back off and call again.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>>;
    /// Configures TCP keepalive for accepted connections, in whole seconds: probes start after `after` of silence, and
    /// the connection is closed if they go unanswered for `timeout`. Protocols without pings need this. Simulated
    /// sockets ignore it.
    fn keep_alive(&mut self, _after: Duration, _timeout: Duration) {}
}

/// The requested or granted buffer sizes of a QUIC socket.
#[derive(Clone, Copy, Debug)]
pub struct SocketBuffers {
    /// Bytes of the receive buffer.
    pub receive_bytes: usize,
    /// Bytes of the send buffer.
    pub send_bytes: usize,
}

/// Work that blocks a thread.
pub type BlockingWork = Box<dyn FnOnce() + Send>;

/// The threads that run a task. Each set has its own run queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Workers {
    /// The control thread, for small work that other nodes wait for: links and their pings, gossip and probes. With a single Raft
    /// thread, it is that thread.
    #[default]
    Core,
    /// The thread of the journal's task and of storage maintenance. With a single Raft thread, it is that thread.
    Storage,
    /// The Raft thread of the group with this number, which runs its replica and leader tasks. Groups are spread over
    /// the threads.
    Lane(u64),
    /// The client workers, for client connections, requests and calls. Their load cannot starve the Raft threads.
    Clients,
}

/// A node's access to the outside world.
pub trait Host: Send + Sync + 'static {
    /// The file system.
    fn disk(&self) -> Arc<dyn Disk>;

    /// Binds a UDP socket and builds a QUIC endpoint on it.
    ///
    /// Also returns the granted buffer sizes. In simulation the host seeds the endpoint's randomness. `config` carries
    /// the stable reset key and the connection ID generator, in production and in simulation.
    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>>;

    /// Binds a TCP listener.
    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Opens a TCP connection with Nagle's algorithm disabled.
    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>>;

    /// Resolves `host:port`.
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Returns the local address from which `to` would be reached. Sends nothing.
    ///
    /// # Errors
    /// Fails if there is no route, or `Unsupported` if this host has no routing table.
    fn source_ip(&self, _to: SocketAddr) -> io::Result<IpAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The wall clock. It may jump, so it may determine when something happens, but never which node is responsible for
    /// it.
    fn wall(&self) -> Millis;

    /// Fills `buffer` with random bytes suitable for IDs and keys.
    fn entropy(&self, buffer: &mut [u8]);

    /// Runs work that blocks: on a thread in production, inline in simulation.
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()>;

    /// Spawns a task on these workers. Only `Tasks` calls it.
    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()>;

    /// The runtime of these workers, for libraries that spawn tasks of their own. Only `Tasks` calls it.
    fn runtime(&self, _of: Workers) -> tokio::runtime::Handle {
        tokio::runtime::Handle::current()
    }

    /// The number of threads of each kind, over which callers spread their tasks and connections. It never changes.
    fn threads(&self) -> threads::Threads {
        threads::Threads::SINGLE
    }

    /// Aborts the process immediately, because after an I/O error or a hung disk its responses cannot be trusted. In
    /// simulation this crashes the simulated host.
    fn abort(&self, reason: &str) -> !;
}

impl dyn Host {
    /// A random u64, never 0.
    pub fn random_id(&self) -> u64 {
        let mut bytes = [0; 8];
        self.entropy(&mut bytes);
        u64::from_le_bytes(bytes).max(1)
    }

    /// Runs blocking work and returns its result.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = tokio::sync::oneshot::channel();
        self.blocking(Box::new(move || drop(done.send(blocking::may_block(work))))).await;
        result.await.expect("blocking work runs to its end before its future resolves")
    }
}

/// A write bypasses the page cache only if its position and length are multiples of this. See [`Disk::open_direct`].
pub const BLOCK_BYTES: usize = 4096;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// For reading; must exist.
    Read,
    /// For reading and writing; must exist.
    Write,
    /// For reading and writing; must not exist.
    Create,
    /// For reading and writing; created if it is missing, truncated otherwise.
    Replace,
}

/// The inodes of a file system. Each file and directory needs one.
#[derive(Clone, Copy, Debug)]
pub struct InodeCounts {
    /// The number that this process can still use.
    pub free: u64,
    /// The number of used and free ones.
    pub total: u64,
}

/// A file system. Every call blocks and must run in `run_blocking`, which simulated disks enforce. Durability requires
/// `sync_data` on the file and, after a creation, rename or removal, `sync_dir` on its directory.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    ///
    /// # Errors
    /// An error for which `descriptors::is_out_of_descriptors` is true is not a disk failure: nothing was done, and the
    /// call can be retried. This also applies to `list`, `sync_dir`, `lock` and `remove_dir_all`.
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file that is rarely read. Writes of whole blocks bypass the page cache if the file system supports
    /// `O_DIRECT`, and avoid a copy if the buffer is block-aligned too. They still need a sync.
    fn open_direct(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path, how)
    }
    /// Creates a directory and its missing ancestors.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Renames, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and its contents.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Lists the names in a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Whether a file or directory exists.
    fn exists(&self, path: &Path) -> bool;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Bytes free for this process on the file system that holds `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// The inodes of the file system that holds `path`, if their number is limited.
    fn inodes(&self, _path: &Path) -> io::Result<Option<InodeCounts>> {
        Ok(None)
    }
    /// Locks a file exclusively until the returned guard is dropped. Fails with `WouldBlock` if another process holds
    /// the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
}

/// An open file. Reads and writes take a position; there is no cursor.
#[expect(clippy::len_without_is_empty, reason = "`len` is a fallible system call, and no caller needs `is_empty`")]
pub trait DiskFile: Send + Sync + 'static {
    /// Reads at least one byte unless `at` is the end; returns how many.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;
    /// Writes all of `data`.
    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()>;
    /// Writes the parts consecutively.
    fn write_parts_at(&self, parts: &[io::IoSlice<'_>], mut at: u64) -> io::Result<()> {
        for part in parts {
            self.write_at(part, at)?;
            at += part.len() as u64;
        }
        Ok(())
    }
    /// Makes data and length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Hints that the first `bytes`, which are synced, will not be read soon, so the system may drop them from the page
    /// cache.
    fn evict(&self, _bytes: u64) {}
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is known to have been deleted or replaced since it was opened.
    fn is_unlinked(&self) -> bool {
        false
    }
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Extends the file with zeros and reserves the space, so that writes below `bytes` cannot fail on a full disk.
    ///
    /// # Errors
    /// `StorageFull` if there is not enough space. The length may have changed.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }
}

impl dyn DiskFile {
    /// Reads exactly `bytes` bytes from `at`; `UnexpectedEof` if the file is shorter.
    pub fn read_exact_at(&self, bytes: usize, at: u64) -> io::Result<Bytes> {
        let mut buffer = vec![0; bytes];
        let mut filled = 0;
        while filled < bytes {
            match self.read_at(&mut buffer[filled..], at + filled as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        Ok(buffer.into())
    }
}
