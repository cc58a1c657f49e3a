//! A backup location in a local directory.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::local::LocalFileSystem;

use crate::error::{Error, explained};
use crate::store::paths::{DIRECTORIES, is_topic};
use crate::store::stores::{ListedFile, Stores};

/// Opens a directory. With `make`, creates it if it does not exist.
pub(crate) fn open(path: PathBuf, make: bool) -> Result<Stores, Error> {
    let unusable = |why: String| Error::Location(format!("{}: {why}", path.display()));
    if make {
        create(&path).map_err(|error| unusable(format!("create the directory: {error}")))?;
    }
    if !path.is_dir() {
        return Err(unusable("there is no such directory".to_owned()));
    }
    let store = LocalFileSystem::new_with_prefix(&path).map_err(|error| unusable(explained(&error)))?;
    let store = Arc::new(store.with_fsync(true));
    Ok(Stores { reader: store.clone(), writer: store, encoded: None, directory: Some(path), retries: None })
}

/// Creates the directories of a location. Restricting them also protects temporary files, and the backups of earlier releases.
fn create(root: &Path) -> io::Result<()> {
    for name in DIRECTORIES {
        std::fs::create_dir_all(root.join(name))?;
        deny_others(&root.join(name));
    }
    File::open(root)?.sync_all()
}

/// Removes the permissions of users outside a file's group. Containers with arbitrary user IDs share a volume through its group.
pub(crate) fn deny_others(path: &Path) {
    if let Ok(metadata) = std::fs::metadata(path) {
        // This fails on file systems without permissions, such as SMB shares, and for another user's directory.
        let _ = std::fs::set_permissions(path, Permissions::from_mode(metadata.permissions().mode() & !0o007));
    }
}

/// Lists the files in a directory and in its subdirectories that are named after a partition, sorted by path.
///
/// `object_store` cannot do this: its listing fails on stray files with unusual names, and on unreadable subdirectories.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<ListedFile>> {
    let mut files = Vec::new();
    for (name, metadata) in entries(directory)? {
        if metadata.is_file() {
            files.push((name, metadata.len()));
        } else if metadata.is_dir() && name.parse::<u32>().is_ok() {
            let objects = entries(&directory.join(&name))?.into_iter().filter(|(_, metadata)| metadata.is_file());
            files.extend(objects.map(|(object, metadata)| (format!("{name}/{object}"), metadata.len())));
        }
    }
    files.sort();
    Ok(files)
}

/// Like [`list`], for all directories of topics in a directory.
pub(crate) fn list_topics(directory: &Path) -> io::Result<Vec<ListedFile>> {
    let mut files = Vec::new();
    for (topic, _) in entries(directory)?.iter().filter(|(name, metadata)| metadata.is_dir() && is_topic(name)) {
        files.extend(list(&directory.join(topic))?.into_iter().map(|(path, bytes)| (format!("{topic}/{path}"), bytes)));
    }
    Ok(files)
}

/// Returns the entries whose names can be a backup's. A missing directory is empty.
fn entries(directory: &Path) -> io::Result<Vec<(String, std::fs::Metadata)>> {
    let listing = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing?,
    };
    let mut entries = Vec::new();
    for entry in listing {
        let entry = entry?;
        let name = entry.file_name().into_string().ok();
        let Some(name) = name.filter(|name| name.starts_with(|first: char| first.is_ascii_digit()) || is_topic(name))
        else {
            continue;
        };
        match std::fs::metadata(entry.path()) {
            // A broken link, or the temporary file of a concurrent backup.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            metadata => entries.push((name, metadata?)),
        }
    }
    Ok(entries)
}
