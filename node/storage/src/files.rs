//! A bounded cache of open segment files.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;

use super::StorageConfig;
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
        Files { disk, segment_bytes, space, open_max, open_count, cache, discarded }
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

    /// Removes a file; a failure only costs space.
    pub(super) fn remove(&self, path: &Path) {
        self.cache.lock().open.remove(path);
        if let Err(error) = self.disk.remove(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove an unused segment");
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
