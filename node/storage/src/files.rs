//! A bounded cache of open segment files.

use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use super::StorageConfig;
use super::envelope::invalid;
use super::index_sections::derived_paths;
use super::indexer::Indexing;
use super::space::Space;
use weft_host::descriptors::is_out_of_descriptors;
use weft_host::{Disk, DiskFile, OpenMode};

/// The segment files of all replicas.
pub(super) struct Files {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) segment_bytes: u64,
    pub(super) space: Arc<Space>,
    /// The maximum number of open files. The least recently used is closed first.
    open_max: usize,
    pub(super) open_count: Gauge,
    pub(super) damaged_count: Counter,
    /// Notified when a segment is marked as damaged.
    pub(super) repair_due: Notify,
    pub(super) indexing: Indexing,
    /// Held exclusively while an empty directory is removed, so that no file is created in it meanwhile.
    dirs: RwLock<()>,
    cache: Mutex<Cache>,
    /// Files for the next `sweep` to delete.
    discarded: Mutex<Vec<PathBuf>>,
}

#[derive(Default)]
struct Cache {
    open: BTreeMap<PathBuf, (Arc<dyn DiskFile>, u64)>,
    tick: u64,
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, config: &StorageConfig, space: Arc<Space>) -> Files {
        let segment_bytes = config.segment_bytes.0;
        let open_max = config.files_open_max.max(1) as usize;
        let open_count = Gauge::default();
        let cache = Mutex::default();
        let discarded = Mutex::default();
        Files {
            disk,
            segment_bytes,
            space,
            open_max,
            open_count,
            damaged_count: Counter::default(),
            repair_due: Notify::new(),
            indexing: Indexing::default(),
            dirs: RwLock::default(),
            cache,
            discarded,
        }
    }

    /// Opens an existing file for reading and writing, or returns it from the cache.
    pub(super) fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.cache.lock().get(path) {
            return Ok(file);
        }
        self.open_and_cache(path, OpenMode::Write)
    }

    /// Creates an empty file, and its directory if necessary.
    pub(super) fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let _dirs = self.dirs.read();
        if let Some(dir) = path.parent() {
            self.disk.create_dir_all(dir)?;
        }
        self.open_and_cache(path, OpenMode::Replace)
    }

    /// Opens a file and caches it. If no file descriptor is left, closes the idle cached files and retries once.
    fn open_and_cache(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = match self.disk.open(path, how) {
            Err(error) if is_out_of_descriptors(&error) && self.close_idle() => self.disk.open(path, how)?,
            opened => opened?,
        };
        let mut cache = self.cache.lock();
        cache.put(path, &file, self.open_max);
        self.open_count.set(cache.open.len() as i64);
        Ok(file)
    }

    /// Closes all cached files that are not in use. Returns whether there were any.
    fn close_idle(&self) -> bool {
        let mut cache = self.cache.lock();
        let before = cache.open.len();
        cache.open.retain(|_, (file, _)| Arc::strong_count(file) > 1);
        self.open_count.set(cache.open.len() as i64);
        cache.open.len() < before
    }

    /// Removes a file, with its indexes if it is a segment; a failure only costs space.
    pub(super) fn remove(&self, path: &Path) {
        derived_paths(path).for_each(|derived| drop(self.disk.remove(&derived)));
        self.cache.lock().open.remove(path);
        if let Err(error) = self.disk.remove(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove an unused segment");
        }
    }

    /// Removes files, and their directories if that leaves them empty. Only a checkpoint may call this, because it must not run
    /// while directories are synced.
    pub(super) fn remove_with_empty_dirs<'a>(&self, paths: impl Iterator<Item = &'a Path>) {
        let mut dirs = BTreeSet::new();
        for path in paths {
            self.remove(path);
            dirs.extend(path.parent());
        }
        for dir in dirs {
            let _dirs = self.dirs.write();
            if self.disk.list(dir).is_ok_and(|names| names.is_empty()) {
                drop(self.disk.remove_dir_all(dir));
            }
        }
    }

    /// Checks that a new process could open the file at `path`, that it has at least `bytes_min` bytes, and that it is the one
    /// which this process writes to.
    pub(super) fn check(&self, path: &Path, bytes_min: u64) -> io::Result<()> {
        let bytes = self.disk.open(path, OpenMode::Write)?.len()?;
        if bytes < bytes_min {
            return Err(invalid(format!("{} has {bytes} bytes, but {bytes_min} were written", path.display())));
        }
        let cached = self.cache.lock().open.get(path).map(|(file, _)| Arc::clone(file));
        if cached.is_some_and(|file| file.is_unlinked()) {
            return Err(invalid(format!("{} was replaced by another file", path.display())));
        }
        Ok(())
    }

    /// Switches to the file that is now at `path`, unless it is missing or shorter. An open file can still be read after its deletion.
    pub(super) fn reopen(&self, path: &Path) {
        let Some(cached) = self.cache.lock().get(path) else { return };
        if let Ok(file) = self.disk.open(path, OpenMode::Write)
            && file.len().ok() >= cached.len().ok()
        {
            self.cache.lock().put(path, &file, self.open_max);
        }
    }

    /// Schedules a file for deletion, for callers that must not block.
    pub(super) fn discard(&self, path: PathBuf) {
        self.discarded.lock().push(path);
    }

    /// Deletes the discarded files.
    pub(super) fn sweep(&self) {
        let discarded = std::mem::take(&mut *self.discarded.lock());
        discarded.iter().for_each(|path| self.remove(path));
    }

    /// Drops all files under a directory from the cache.
    pub(super) fn forget(&self, dir: &Path) {
        self.cache.lock().open.retain(|path, _| !path.starts_with(dir));
    }
}

impl Cache {
    fn get(&mut self, path: &Path) -> Option<Arc<dyn DiskFile>> {
        self.tick += 1;
        let (file, used) = self.open.get_mut(path)?;
        *used = self.tick;
        Some(Arc::clone(file))
    }

    fn put(&mut self, path: &Path, file: &Arc<dyn DiskFile>, open_max: usize) {
        self.tick += 1;
        if self.open.len() >= open_max && !self.open.contains_key(path) {
            let oldest = self.open.iter().min_by_key(|(_, (_, used))| *used).map(|(path, _)| path.clone());
            oldest.map(|path| self.open.remove(&path));
        }
        self.open.insert(path.to_owned(), (Arc::clone(file), self.tick));
    }
}
