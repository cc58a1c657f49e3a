//! A host for unit tests: the current tokio runtime, inline blocking work, seeded random numbers, and an in-memory file
//! system that can lose, tear and corrupt writes or fill up on demand.

#![allow(clippy::disallowed_methods, reason = "a host spawns the tasks")]

use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use weft_cluster_base::ids::Millis;
use weft_common::rng::SeededRng;

use super::blocking::assert_may_block;
use super::descriptors::out_of_descriptors;
use super::{BlockingWork, BoxFuture, Connection, Disk, DiskFile, Host, Listener, OpenMode, SocketBuffers, Workers};

/// On a power loss, each sector of this size is written completely or not at all.
const SECTOR_BYTES: u64 = 512;

/// A host without a network. `abort` records its reason and panics in the calling task.
pub struct TestHost {
    disk: MemoryDisk,
    rng: Mutex<SeededRng>,
    wall: Mutex<i64>,
    aborted: Mutex<Option<String>>,
}

impl TestHost {
    /// A host on `disk` whose random numbers start from `seed`.
    pub fn new(disk: MemoryDisk, seed: u64) -> Arc<TestHost> {
        Arc::new(TestHost {
            disk,
            rng: Mutex::new(SeededRng::new(seed)),
            wall: Mutex::new(1_700_000_000_000),
            aborted: Mutex::new(None),
        })
    }

    /// The reason passed to `abort`, if it was called.
    pub fn aborted(&self) -> Option<String> {
        self.aborted.lock().clone()
    }

    /// Moves the wall clock.
    pub fn set_wall(&self, millis: i64) {
        *self.wall.lock() = millis;
    }
}

impl Host for TestHost {
    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }
    fn quic<'a>(
        &'a self,
        _bind: SocketAddr,
        _buffers: SocketBuffers,
        _config: quinn::EndpointConfig,
        _server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    fn listen<'a>(&'a self, _bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    fn connect<'a>(&'a self, _to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    fn resolve<'a>(&'a self, _name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    fn wall(&self) -> Millis {
        Millis(*self.wall.lock())
    }
    fn entropy(&self, buffer: &mut [u8]) {
        let mut rng = self.rng.lock();
        buffer.iter_mut().for_each(|byte| *byte = rng.draw() as u8);
    }
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        let hang = self.disk.state.lock().hang;
        Box::pin(async move {
            if hang {
                std::future::pending::<()>().await;
            }
            // Let other tasks run first, as they would while another thread does the work.
            tokio::task::yield_now().await;
            work();
        })
    }
    fn spawn(&self, _on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        tokio::spawn(task)
    }
    fn abort(&self, reason: &str) -> ! {
        *self.aborted.lock() = Some(reason.to_owned());
        panic!("abort: {reason}");
    }
}

/// Which unsynced changes survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Nothing.
    LoseAll,
    /// A seeded choice, per sector and per directory entry.
    Some(u64),
}

/// An in-memory file system that tracks unsynced changes separately. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    /// The directory entries that processes see. `durable` has those that survive a power loss. `None` is a directory.
    live: BTreeMap<PathBuf, Option<u64>>,
    durable: BTreeMap<PathBuf, Option<u64>>,
    entries: Vec<EntryChange>,
    locks: BTreeSet<PathBuf>,
    inode_next: u64,
    capacity: Option<u64>,
    inode_counts: Option<crate::InodeCounts>,
    broken: Option<String>,
    writes_left: Cell<Option<u64>>,
    denied: Option<String>,
    hang: bool,
    syncs: u64,
    read_bytes: u64,
    evicted: Vec<u64>,
    no_descriptors: bool,
    /// The number of open handles per inode.
    open: BTreeMap<u64, usize>,
}

#[derive(Default)]
struct Inode {
    path: PathBuf,
    live: Vec<u8>,
    durable: Vec<u8>,
    changes: Vec<Change>,
}

enum Change {
    Write(u64, Vec<u8>),
    Length(u64),
}

enum EntryChange {
    Link(PathBuf, Option<u64>),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

impl EntryChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            EntryChange::Link(path, _) | EntryChange::Unlink(path) | EntryChange::Rename(_, path, _) => path.parent(),
        }
    }

    fn apply(self, entries: &mut BTreeMap<PathBuf, Option<u64>>) {
        match self {
            EntryChange::Link(path, inode) => drop(entries.insert(path, inode)),
            EntryChange::Unlink(path) => drop(entries.remove(&path)),
            EntryChange::Rename(from, to, inode) => {
                if entries.get(&from) == Some(&Some(inode)) {
                    entries.remove(&from);
                }
                entries.insert(to, Some(inode));
            }
        }
    }
}

fn write_into(bytes: &mut Vec<u8>, at: u64, data: &[u8]) {
    let end = at as usize + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[at as usize..end].copy_from_slice(data);
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Change::Write(at, data) => write_into(bytes, *at, data),
            Change::Length(length) => bytes.resize(*length as usize, 0),
        }
    }
}

impl MemoryDisk {
    /// Simulates a power loss, in which unsynced changes are lost or partly kept. No process may use the disk
    /// meanwhile.
    pub fn crash(&self, crash: Crash) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let mut rng = SeededRng::new(match crash {
            Crash::LoseAll => 0,
            Crash::Some(seed) => seed,
        });
        let mut keep = |out_of: u64| crash != Crash::LoseAll && rng.below(out_of) != 0;
        for inode in state.inodes.values_mut() {
            for change in inode.changes.drain(..) {
                match change {
                    Change::Length(_) if keep(2) => change.apply(&mut inode.durable),
                    Change::Length(_) => {}
                    Change::Write(at, data) => {
                        let mut done = 0;
                        while done < data.len() {
                            let to_edge = (SECTOR_BYTES - (at + done as u64) % SECTOR_BYTES) as usize;
                            let count = to_edge.min(data.len() - done);
                            if keep(3) {
                                write_into(&mut inode.durable, at + done as u64, &data[done..done + count]);
                            }
                            done += count;
                        }
                    }
                }
            }
            inode.live = inode.durable.clone();
        }
        for change in state.entries.drain(..) {
            if keep(2) {
                change.apply(&mut state.durable);
            }
        }
        state.live = state.durable.clone();
        state.locks.clear();
    }

    /// Flips one bit of a file, durably.
    pub fn flip_bit(&self, path: &Path, byte: u64, bit: u8) {
        self.corrupt(path, |bytes| bytes[byte as usize] ^= 1 << bit);
    }

    /// Changes a file's bytes directly and durably.
    pub fn corrupt(&self, path: &Path, change: impl Fn(&mut Vec<u8>)) {
        let mut state = self.state.lock();
        let inode = state.live.get(path).copied().flatten().expect("the file exists");
        let inode = state.inodes.get_mut(&inode).expect("entries name inodes");
        change(&mut inode.live);
        inode.durable = inode.live.clone();
        inode.changes.clear();
    }

    /// A file's bytes as processes see them.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let inode = state.live.get(path).copied().flatten()?;
        state.inodes.get(&inode).map(|inode| inode.live.clone())
    }

    /// All files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        self.state.lock().live.iter().filter(|(_, inode)| inode.is_some()).map(|(path, _)| path.clone()).collect()
    }

    /// Writes fail with `StorageFull` beyond this many bytes in all files; `None`: no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Makes writes and syncs of files whose path contains `part` fail with an I/O error. `None` clears this.
    pub fn set_broken(&self, part: Option<&str>) {
        self.state.lock().broken = part.map(str::to_owned);
    }

    /// Allows only this many more writes, syncs, renames and removals, like a process that dies there. `None`: no limit.
    pub fn set_writes_left(&self, writes: Option<u64>) {
        self.state.lock().writes_left.set(writes);
    }

    /// Makes opens of files whose path contains `part` fail with `PermissionDenied`. `None` clears this.
    pub fn set_denied(&self, part: Option<&str>) {
        self.state.lock().denied = part.map(str::to_owned);
    }

    /// Blocking work that starts from now on never ends.
    pub fn set_hang(&self, hang: bool) {
        self.state.lock().hang = hang;
    }

    /// Sets the inodes that the disk reports. It does not enforce them.
    pub fn set_inodes(&self, counts: crate::InodeCounts) {
        self.state.lock().inode_counts = Some(counts);
    }

    /// Makes opens fail for lack of file descriptors.
    pub fn set_no_descriptors(&self, none: bool) {
        self.state.lock().no_descriptors = none;
    }

    /// The number of open handles of files with this extension.
    pub fn open_files(&self, extension: &str) -> usize {
        let state = self.state.lock();
        let named = |inode: &u64| state.inodes[inode].path.extension().is_some_and(|found| found == extension);
        state.open.iter().filter(|(inode, _)| named(inode)).map(|(_, count)| count).sum()
    }

    /// The total number of bytes read.
    pub fn read_bytes(&self) -> u64 {
        self.state.lock().read_bytes
    }

    /// The total number of file syncs.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// The bytes of each call of [`DiskFile::evict`].
    pub fn evicted(&self) -> Vec<u64> {
        self.state.lock().evicted.clone()
    }
}

impl State {
    fn used(&self) -> u64 {
        self.live
            .values()
            .flatten()
            .filter_map(|inode| self.inodes.get(inode))
            .map(|inode| inode.live.len() as u64)
            .sum()
    }

    fn descriptor(&self, path: &Path) -> io::Result<()> {
        match self.no_descriptors {
            true => Err(out_of_descriptors(format!("open {}: too many open files", path.display()))),
            false => Ok(()),
        }
    }

    fn count_write(&self) -> io::Result<()> {
        if self.writes_left.get() == Some(0) {
            return Err(io::Error::other("no writes are left"));
        }
        self.writes_left.set(self.writes_left.get().map(|left| left - 1));
        Ok(())
    }

    fn check(&self, path: &Path) -> io::Result<()> {
        self.count_write()?;
        match &self.broken {
            Some(part) if path.to_string_lossy().contains(part.as_str()) => {
                Err(io::Error::other(format!("input/output error on {}", path.display())))
            }
            _ => Ok(()),
        }
    }

    fn missing(path: &Path) -> io::Error {
        io::Error::new(io::ErrorKind::NotFound, format!("{} is not there", path.display()))
    }
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        assert_may_block("open");
        let mut state = self.state.lock();
        state.descriptor(path)?;
        if state.denied.as_ref().is_some_and(|part| path.to_string_lossy().contains(part.as_str())) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("open {}: denied", path.display())));
        }
        let found = state.live.get(path).copied();
        let inode = match (found, how) {
            (Some(None), _) => return Err(io::ErrorKind::IsADirectory.into()),
            (Some(Some(_)), OpenMode::Create) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(Some(inode)), _) => inode,
            (None, OpenMode::Read | OpenMode::Write) => return Err(State::missing(path)),
            (None, OpenMode::Create | OpenMode::Replace) => {
                if path.parent().is_none_or(|dir| state.live.get(dir) != Some(&None)) {
                    return Err(State::missing(path.parent().unwrap_or(path)));
                }
                state.inode_next += 1;
                let inode = state.inode_next;
                state.inodes.insert(inode, Inode { path: path.to_owned(), ..Inode::default() });
                state.live.insert(path.to_owned(), Some(inode));
                state.entries.push(EntryChange::Link(path.to_owned(), Some(inode)));
                inode
            }
        };
        *state.open.entry(inode).or_default() += 1;
        let file = MemoryFile { disk: self.clone(), inode };
        drop(state);
        if how == OpenMode::Replace {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        assert_may_block("create_dir_all");
        let mut state = self.state.lock();
        let mut above: Vec<_> = path.ancestors().filter(|dir| !dir.as_os_str().is_empty()).collect();
        above.reverse();
        for dir in above {
            if !state.live.contains_key(dir) {
                state.live.insert(dir.to_owned(), None);
                state.entries.push(EntryChange::Link(dir.to_owned(), None));
            }
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_may_block("rename");
        let mut state = self.state.lock();
        state.check(to)?;
        let inode = state.live.get(from).copied().flatten().ok_or_else(|| State::missing(from))?;
        state.live.remove(from);
        state.live.insert(to.to_owned(), Some(inode));
        state.entries.push(EntryChange::Rename(from.to_owned(), to.to_owned(), inode));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        assert_may_block("remove");
        let mut state = self.state.lock();
        state.count_write()?;
        state.live.get(path).copied().flatten().ok_or_else(|| State::missing(path))?;
        state.live.remove(path);
        state.entries.push(EntryChange::Unlink(path.to_owned()));
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        assert_may_block("remove_dir_all");
        let mut state = self.state.lock();
        if state.live.get(path) != Some(&None) {
            return Err(State::missing(path));
        }
        let gone: Vec<_> = state.live.keys().filter(|name| name.starts_with(path)).cloned().collect();
        for name in gone {
            state.live.remove(&name);
            state.entries.push(EntryChange::Unlink(name));
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        assert_may_block("list");
        let state = self.state.lock();
        if state.live.get(path) != Some(&None) {
            return Err(State::missing(path));
        }
        let names = state.live.keys().filter(|name| name.parent() == Some(path));
        Ok(names.filter_map(|name| name.file_name()).map(PathBuf::from).collect())
    }

    fn exists(&self, path: &Path) -> bool {
        assert_may_block("exists");
        self.state.lock().live.contains_key(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        assert_may_block("sync_dir");
        let mut state = self.state.lock();
        let state = &mut *state;
        state.descriptor(path)?;
        state.check(path)?;
        let (now, later) =
            std::mem::take(&mut state.entries).into_iter().partition::<Vec<_>, _>(|change| change.dir() == Some(path));
        state.entries = later;
        now.into_iter().for_each(|change| change.apply(&mut state.durable));
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        assert_may_block("free_bytes");
        let state = self.state.lock();
        Ok(state.capacity.unwrap_or(u64::MAX / 2).saturating_sub(state.used()))
    }

    fn inodes(&self, _path: &Path) -> io::Result<Option<crate::InodeCounts>> {
        Ok(self.state.lock().inode_counts)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        assert_may_block("lock");
        if !self.state.lock().locks.insert(path.to_owned()) {
            return Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is held by another process", path.display()),
            ));
        }
        Ok(Box::new(MemoryLock { disk: self.clone(), path: path.to_owned() }))
    }
}

struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.disk.state.lock().locks.remove(&self.path);
    }
}

struct MemoryFile {
    disk: MemoryDisk,
    inode: u64,
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        if let Some(count) = self.disk.state.lock().open.get_mut(&self.inode) {
            *count -= 1;
        }
    }
}

impl MemoryFile {
    fn change(&self, change: Change) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let inode = state.inodes.get(&self.inode).expect("inodes stay");
        state.check(&inode.path)?;
        if let Some(capacity) = state.capacity {
            let end = match &change {
                Change::Write(at, data) => at + data.len() as u64,
                Change::Length(length) => *length,
            };
            if state.used() + end.saturating_sub(inode.live.len() as u64) > capacity {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on device"));
            }
        }
        let inode = state.inodes.get_mut(&self.inode).expect("inodes stay");
        change.apply(&mut inode.live);
        inode.changes.push(change);
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        assert_may_block("read_at");
        let mut state = self.disk.state.lock();
        let live = &state.inodes.get(&self.inode).expect("inodes stay").live;
        let from = live.len().min(at as usize);
        let count = buffer.len().min(live.len() - from);
        buffer[..count].copy_from_slice(&live[from..from + count]);
        state.read_bytes += count as u64;
        Ok(count)
    }
    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        assert_may_block("write_at");
        self.change(Change::Write(at, data.to_vec()))
    }
    fn sync_data(&self) -> io::Result<()> {
        assert_may_block("sync_data");
        let mut state = self.disk.state.lock();
        state.syncs += 1;
        let inode = state.inodes.get(&self.inode).expect("inodes stay");
        state.check(&inode.path)?;
        let inode = state.inodes.get_mut(&self.inode).expect("inodes stay");
        for change in std::mem::take(&mut inode.changes) {
            change.apply(&mut inode.durable);
        }
        Ok(())
    }
    fn evict(&self, bytes: u64) {
        assert_may_block("evict");
        self.disk.state.lock().evicted.push(bytes);
    }
    fn len(&self) -> io::Result<u64> {
        assert_may_block("len");
        Ok(self.disk.state.lock().inodes.get(&self.inode).expect("inodes stay").live.len() as u64)
    }
    fn set_len(&self, bytes: u64) -> io::Result<()> {
        assert_may_block("set_len");
        self.change(Change::Length(bytes))
    }
}
