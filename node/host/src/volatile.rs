//! A disk for temporary data, which never syncs. With many small files, syncing takes most of the time, especially at
//! shutdown.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk::OsDisk;
use super::{Disk, DiskFile, OpenMode};

/// The operating system's file system without syncs, for data that need not survive a crash.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolatileDisk;

struct VolatileFile(Arc<dyn DiskFile>);

impl Disk for VolatileDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(VolatileFile(OsDisk.open(path, how)?)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        OsDisk.list(path)
    }

    fn exists(&self, path: &Path) -> bool {
        OsDisk.exists(path)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        OsDisk.free_bytes(path)
    }

    fn inodes(&self, path: &Path) -> io::Result<Option<crate::InodeCounts>> {
        OsDisk.inodes(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        OsDisk.lock(path)
    }
}

impl DiskFile for VolatileFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.0.read_at(buffer, at)
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        self.0.write_at(data, at)
    }

    fn write_parts_at(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<()> {
        self.0.write_parts_at(parts, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.0.allocate(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_those_of_the_system_and_nothing_is_synced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let file = VolatileDisk.open(&path, OpenMode::Create).expect("it is made");
        file.write_at(b"tea", 0).expect("it is written");
        file.sync_data().expect("nothing is done");
        let read = OsDisk.open(&path, OpenMode::Read).expect("it is there").read_exact_at(3, 0);
        assert_eq!(&read.expect("3 bytes")[..], b"tea");
        let gone = dir.path().join("gone");
        assert!(
            OsDisk.sync_dir(&gone).is_err() && VolatileDisk.sync_dir(&gone).is_ok(),
            "sync_dir does not access the path"
        );
    }
}
