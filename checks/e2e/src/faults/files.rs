//! Reads the data directory of a node. A running node can delete any file or subdirectory meanwhile, and those are skipped.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Copies a directory recursively.
pub(super) fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    let entries = fs::read_dir(from)?;
    fs::create_dir_all(to)?;
    for entry in entries {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let copied =
            if source.is_dir() { copy_directory(&source, &target) } else { fs::copy(source, target).map(drop) };
        unless_deleted(copied)?;
    }
    Ok(())
}

/// Lists the files in a directory and its subdirectories.
pub(super) fn list_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            files.extend(unless_deleted(list_files(&entry.path()))?.unwrap_or_default());
        } else {
            files.push(entry.path());
        }
    }
    Ok(files)
}

/// Returns the contents of those files that still exist.
pub(super) fn read_files(paths: &[PathBuf]) -> io::Result<Vec<Vec<u8>>> {
    paths.iter().filter_map(|path| unless_deleted(fs::read(path)).transpose()).collect()
}

fn unless_deleted<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
