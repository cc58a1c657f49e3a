//! FORMAT and FORMAT.copy: the identity of a data directory, and the starts that it has been through.
//!
//! The lineage follows the identity as a length-prefixed protobuf message. Releases before feature level 3 ignore it and drop it when
//! they rewrite the file, so a lineage never omits a start of such a release.
//!
//! From feature level 4, the version in the files' header is the directory's level. Every release rejects an unknown version here before
//! its first write.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_cluster_base::{FEATURE_LEVEL, Feature};
use weft_cluster_membership::lineage::Lineage;

use super::envelope::{self, Magic};
use weft_host::{Disk, Host};

const MAGIC: &Magic = b"WEFTNODE";
/// The version of a directory below `Feature::RecordedLevel`, which all releases can open.
const UNRECORDED_VERSION: u32 = 1;
const FILE: &str = "FORMAT";
/// The subdirectory in which `weft recover` builds the replacement data. While it exists, the recovery is unfinished.
pub const RECOVERING: &str = "recovering";
/// Entries that are not node state: the lock file, and a directory that some file systems create at their root.
const NON_STATE_FILES: [&str; 2] = ["LOCK", "lost+found"];
/// A second copy of FORMAT, so that a node keeps its identity if one file is corrupt.
const COPY: &str = "FORMAT.copy";

/// The identity of a data directory, stored in the FORMAT file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The store ID, generated when the directory is created.
    pub node: NodeId,
    /// The cluster; `None` until the node has joined one.
    pub cluster: Option<u64>,
    /// Incremented and synced each time the directory is opened.
    pub generation: Generation,
    /// A secret generated with the directory, from which stable QUIC reset keys are derived.
    pub secret: [u8; 32],
    /// A random ID, generated each time the directory is opened.
    #[serde(skip)]
    pub start: u64,
    /// The starts so far, including the current one.
    #[serde(skip)]
    pub lineage: Lineage,
    /// The feature level that a binary needs to open the directory, or 0 if any release can.
    #[serde(skip)]
    pub level: u32,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut parts = f.debug_struct("Identity");
        parts.field("node", &self.node).field("cluster", &self.cluster).field("generation", &self.generation);
        parts.finish_non_exhaustive()
    }
}

/// Reads FORMAT and its copy. Returns `None` for a new directory. If both are readable the newer is used, because a
/// crash may have occurred between the two writes.
///
/// # Errors
/// `InvalidData` if neither is readable, if they belong to different directories, if the version is unknown, or if both
/// are missing although other node files exist.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Identity>> {
    let mut found: Vec<Identity> = Vec::new();
    let mut failed = None;
    for path in [dir.join(FILE), dir.join(COPY)] {
        if !disk.exists(&path) {
            continue;
        }
        let read = envelope::read_file(disk, &path).and_then(|bytes| decode(&path, &bytes));
        match read {
            Ok(identity) => found.push(identity),
            Err(error) => failed = Some(error),
        }
    }
    if let [first, second] = &found[..]
        && first.node != second.node
    {
        let path = dir.display();
        let nodes = (first.node, second.node);
        return Err(envelope::invalid(format!(
            "{path}/{FILE} belongs to data directory {}, but {path}/{COPY} to {}: files of two nodes are mixed; restore the correct \
             file, or start as a new node with an empty data directory",
            nodes.0, nodes.1
        )));
    }
    let progress = |Identity { generation, cluster, lineage, level, .. }: &Identity| {
        (*generation, *level, cluster.is_some(), lineage.is_announced(), lineage.rejection().is_some())
    };
    if let Some(newest) = found.into_iter().max_by_key(progress) {
        if let Some(error) = failed {
            tracing::error!(%error, "cannot read an identity file; rewriting it from its copy");
        }
        return Ok(Some(newest));
    }
    if let Some(error) = failed {
        return Err(error);
    }
    for other in ["journal", "CURRENT", "HEAD"] {
        if disk.exists(&dir.join(other)) {
            return Err(envelope::invalid(format!(
                "{} is missing beside {other}: the data directory is corrupt; restore the file, or start as a new node with an empty \
                 data directory",
                dir.join(FILE).display()
            )));
        }
    }
    Ok(None)
}

fn decode(path: &Path, bytes: &[u8]) -> io::Result<Identity> {
    let level =
        envelope::version(MAGIC, bytes).filter(|version| *version >= Feature::RecordedLevel.level()).unwrap_or(0);
    if level > FEATURE_LEVEL {
        return Err(envelope::invalid(format!(
            "{} belongs to a cluster at feature level {level}, but this version of weft supports levels up to {FEATURE_LEVEL}; start \
             a newer version",
            path.display()
        )));
    }
    let version = level.max(UNRECORDED_VERSION);
    let Ok((identity, lineage)) = envelope::unseal::<(Identity, Vec<u8>)>(path, MAGIC, version, bytes) else {
        return Ok(Identity { level, ..envelope::unseal(path, MAGIC, version, bytes)? });
    };
    let unreadable = |error| envelope::invalid(format!("{} cannot be read: {error}", path.display()));
    Ok(Identity { lineage: Lineage::decode(&lineage).map_err(unreadable)?, level, ..identity })
}

/// Loads or creates the directory's identity and increments its generation. Durable on return.
pub(super) fn open(host: &dyn Host, disk: &dyn Disk, dir: &Path) -> io::Result<Identity> {
    if disk.exists(&dir.join(RECOVERING)) {
        let dir = dir.display();
        let message =
            format!("{dir} is partly recovered: `weft recover --dir {dir}` was interrupted; run it again first");
        return Err(envelope::invalid(message));
    }
    let mut identity = match read(disk, dir)? {
        Some(identity) => identity,
        None => {
            let mut secret = [0; 32];
            host.entropy(&mut secret);
            let node = NodeId(host.random_id());
            let lineage = Lineage::default();
            Identity { node, cluster: None, generation: Generation(0), secret, start: 0, lineage, level: 0 }
        }
    };
    identity.generation.0 += 1;
    identity.start = host.random_id();
    identity.lineage.begin(Start { generation: identity.generation, id: identity.start });
    write(disk, dir, &identity)?;
    Ok(identity)
}

/// Deletes all of the node's files. The identity files go last, so a partly erased directory is not mistaken for a new
/// node.
pub(super) fn erase(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let (identity_files, rest): (Vec<_>, Vec<_>) =
        disk.list(dir)?.into_iter().partition(|name| [FILE, COPY].iter().any(|it| name == Path::new(it)));
    let foreign = |name: &PathBuf| NON_STATE_FILES.iter().any(|other| name == Path::new(other));
    for name in rest.into_iter().filter(|name| !foreign(name)).chain(identity_files) {
        let path = dir.join(name);
        disk.remove(&path).or_else(|_| disk.remove_dir_all(&path))?;
    }
    disk.sync_dir(dir)
}

/// Whether FORMAT and its copy exist.
pub(super) fn is_complete(disk: &dyn Disk, dir: &Path) -> bool {
    [FILE, COPY].iter().all(|name| disk.exists(&dir.join(name)))
}

/// Writes FORMAT and its copy; durable on return.
pub(super) fn write(disk: &dyn Disk, dir: &Path, identity: &Identity) -> io::Result<()> {
    let lineage = identity.lineage.encode();
    let version = identity.level.max(UNRECORDED_VERSION);
    let bytes = match lineage.is_empty() {
        true => envelope::seal(MAGIC, version, identity)?,
        false => envelope::seal(MAGIC, version, &(identity, lineage))?,
    };
    envelope::replace(disk, &dir.join(FILE), &bytes)?;
    envelope::replace(disk, &dir.join(COPY), &bytes)
}
