//! The production file system.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "runs outside a simulated node")]

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::descriptors::{is_out_of_descriptors, out_of_descriptors};
use super::{BLOCK_BYTES, Disk, DiskFile, OpenMode};

/// Parts up to this total size are concatenated and written with one call.
const JOIN_BYTES_MAX: usize = 64 * 1024;

/// The operating system's file system. Every error names its file.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

/// Adds the operation and the path to an error. Keeps its kind, its message, and whether it reports a lack of
/// descriptors.
fn context(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        let message = format!("{operation} {}: {error}", path.display());
        if is_out_of_descriptors(&error) { out_of_descriptors(message) } else { io::Error::new(error.kind(), message) }
    }
}

fn open(path: &Path, how: OpenMode) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // Owner-only access, because the data directory holds the secret of the reset keys, and `weft ca` writes private
    // keys.
    options.read(true).write(how != OpenMode::Read).mode(0o600);
    match how {
        OpenMode::Read | OpenMode::Write => {}
        OpenMode::Create => drop(options.create_new(true)),
        OpenMode::Replace => drop(options.create(true).truncate(true)),
    }
    options.open(path).map_err(context("open", path))
}

impl Disk for OsDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OsFile { file: open(path, how)?, direct: None }))
    }

    #[cfg(target_os = "linux")]
    fn open_direct(&self, path: &Path, how: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = open(path, how)?;
        // Fall back to buffered writes if the file system lacks `O_DIRECT` or no descriptor is left.
        let direct = OpenOptions::new().write(true).custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32).open(path);
        Ok(Arc::new(OsFile { file, direct: direct.ok() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(context("create directory", path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(context("rename to", to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path).map_err(context("remove", path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path).map_err(context("remove directory", path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut names = fs::read_dir(path)
            .map_err(context("list", path))?
            .map(|entry| entry.map(|entry| PathBuf::from(entry.file_name())))
            .collect::<io::Result<Vec<_>>>()
            .map_err(context("list", path))?;
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path).and_then(|dir| dir.sync_all()).map_err(context("sync directory", path))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let system = rustix::fs::statvfs(path).map_err(|error| context("query free space of", path)(error.into()))?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    fn inodes(&self, path: &Path) -> io::Result<Option<crate::InodeCounts>> {
        let system = rustix::fs::statvfs(path).map_err(|error| context("query free inodes of", path)(error.into()))?;
        // File systems that create inodes on demand report none.
        Ok((system.f_files > 0).then_some(crate::InodeCounts { free: system.f_favail, total: system.f_files }))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).open(path).map_err(context("open", path))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is locked by another process", path.display()),
            )),
            Err(TryLockError::Error(error)) => Err(context("lock", path)(error)),
        }
    }
}

/// An open file of the operating system.
struct OsFile {
    file: File,
    /// The same file opened with `O_DIRECT`, for writes. Reads use the page cache for its read-ahead. The system
    /// invalidates the cached pages that a direct write covers.
    direct: Option<File>,
}

/// Writes whole blocks to an `O_DIRECT` file, copying them to a block-aligned buffer if necessary.
fn write_blocks(file: &File, blocks: &[u8], at: u64) -> io::Result<()> {
    if blocks.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
        return file.write_all_at(blocks, at);
    }
    let mut copy = Vec::<u8>::with_capacity(blocks.len() + BLOCK_BYTES);
    let start = copy.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
    copy.resize(start, 0);
    copy.extend_from_slice(blocks);
    file.write_all_at(&copy[start..], at)
}

impl DiskFile for OsFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        loop {
            match self.file.read_at(buffer, at) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                done => return done,
            }
        }
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<()> {
        let is_blocks = at.is_multiple_of(BLOCK_BYTES as u64) && data.len().is_multiple_of(BLOCK_BYTES);
        match self.direct.as_ref().filter(|_| is_blocks).map(|direct| write_blocks(direct, data, at)) {
            // A device with larger blocks rejects the direct write as invalid, so it is repeated through the page
            // cache.
            Some(written) if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) => {
                written
            }
            _ => self.file.write_all_at(data, at),
        }
    }

    fn write_parts_at(&self, parts: &[IoSlice<'_>], mut at: u64) -> io::Result<()> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        if total <= JOIN_BYTES_MAX {
            return self.file.write_all_at(&parts.concat_parts(total), at);
        }
        let mut parts = parts.to_vec();
        let mut left = parts.as_mut_slice();
        IoSlice::advance_slices(&mut left, 0);
        while !left.is_empty() {
            // The system takes at most 1024 parts in one call.
            let count = left.len().min(1024);
            match rustix::io::pwritev(&self.file, &left[..count], at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    at += written as u64;
                    IoSlice::advance_slices(&mut left, written);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, bytes: u64) {
        // Keep the last partial block, which the next write would have to read back. A length of 0 would mean the whole
        // file.
        if let Some(bytes) = std::num::NonZero::new(bytes - bytes % BLOCK_BYTES as u64) {
            // This is only advice. If it fails, the pages stay cached for longer.
            let _ = rustix::fs::fadvise(&self.file, 0, Some(bytes), rustix::fs::Advice::DontNeed);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn is_unlinked(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
            Ok(()) => Ok(()),
            // The file system cannot preallocate, so a later write may hit a full disk.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => self.set_len(bytes),
            Err(error) => Err(error.into()),
        }
    }
}

/// Joins parts into one buffer.
trait ConcatParts {
    fn concat_parts(&self, total: usize) -> Vec<u8>;
}

impl ConcatParts for [IoSlice<'_>] {
    fn concat_parts(&self, total: usize) -> Vec<u8> {
        let mut joined = Vec::with_capacity(total);
        self.iter().for_each(|part| joined.extend_from_slice(part));
        joined
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_parts_and_reads_them_back() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let file = OsDisk.open(&path, OpenMode::Create).expect("create");
        assert!(OsDisk.open(&path, OpenMode::Create).is_err());
        let big = vec![7u8; JOIN_BYTES_MAX];
        file.write_parts_at(&[IoSlice::new(b"ab"), IoSlice::new(b""), IoSlice::new(&big)], 3).expect("write");
        file.write_parts_at(&[IoSlice::new(b"x"), IoSlice::new(b"yz")], 0).expect("write");
        file.sync_data().expect("sync");
        assert_eq!(file.len().expect("len"), 5 + big.len() as u64);
        let read = file.read_exact_at(5 + big.len(), 0).expect("read");
        assert_eq!(&read[..5], b"xyzab");
        assert_eq!(&read[5..], &big[..]);
        file.allocate(1 << 20).expect("allocate");
        assert_eq!(file.len().expect("len"), 1 << 20);
        assert_eq!(&file.read_exact_at(5, 0).expect("read")[..], b"xyzab", "existing data is kept");
        assert_eq!(OsDisk.list(dir.path()).expect("list"), vec![PathBuf::from("file")]);
        assert!(OsDisk.free_bytes(dir.path()).expect("free") > 0);
    }

    #[test]
    fn reads_see_direct_writes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = OsDisk.open_direct(&dir.path().join("file"), OpenMode::Replace).expect("create");
        let mut expected = vec![0; 4 * BLOCK_BYTES];
        file.write_at(&expected, 0).expect("write");
        let memory: Vec<u8> = (0..4 * BLOCK_BYTES).map(|index| (index % 251) as u8).collect();
        let aligned = memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        for (from, bytes, at) in
            [(aligned, BLOCK_BYTES, 0), (aligned + 1, 2 * BLOCK_BYTES, BLOCK_BYTES), (7, 100, 5), (9, BLOCK_BYTES, 0)]
        {
            assert_eq!(file.read_exact_at(expected.len(), 0).expect("read"), expected);
            file.write_at(&memory[from..from + bytes], at as u64).expect("write");
            expected[at..at + bytes].copy_from_slice(&memory[from..from + bytes]);
        }
        assert_eq!(file.read_exact_at(expected.len(), 0).expect("read"), expected);
    }

    #[test]
    fn a_replaced_file_is_unlinked() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let paths = ["old", "new"].map(|name| dir.path().join(name));
        let files = paths.each_ref().map(|path| OsDisk.open(path, OpenMode::Create).expect("create"));
        OsDisk.rename(&paths[1], &paths[0]).expect("rename");
        assert_eq!(files.map(|file| file.is_unlinked()), [true, false]);
    }

    #[test]
    fn a_lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("LOCK");
        let held = OsDisk.lock(&path).expect("lock");
        assert_eq!(OsDisk.lock(&path).err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));
        drop(held);
        OsDisk.lock(&path).expect("lock again");
    }
}
