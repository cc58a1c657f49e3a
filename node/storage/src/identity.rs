//! FORMAT and FORMAT.copy: the identity of a data directory, and the starts that it has been through.
//!
//! The lineage follows the identity as a length-prefixed protobuf message. Releases before feature level 3 ignore it and drop it when
//! they rewrite the file, so a lineage never omits a start of such a release.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Generation, NodeId, Start};
use weft_cluster_membership::lineage::Lineage;

use super::envelope::{self, Magic};
use weft_host::{Disk, Host};

const MAGIC: &Magic = b"WEFTNODE";
/// The version of all files of a folder together.
const VERSION: u32 = 1;
const FILE: &str = "FORMAT";
/// The folder in a data folder that takes its place: as long as it is there, `weft recover` has not come to its end.
pub const RECOVERING: &str = "recovering";
/// What belongs to no state of a node: its lock, and what some file systems have at their root.
const NOT_OURS: [&str; 2] = ["LOCK", "lost+found"];
/// The same again: a damaged FORMAT is no reason for a node to lose its name.
const COPY: &str = "FORMAT.copy";

/// Who this data folder belongs to (the FORMAT file).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The store id, made at the folder's creation.
    pub node: NodeId,
    /// The cluster; `None` until the node has joined one.
    pub cluster: Option<u64>,
    /// Raised and synced at each open.
    pub generation: Generation,
    /// A secret made at creation, for stable QUIC reset keys.
    pub secret: [u8; 32],
    /// Drawn at each open.
    #[serde(skip)]
    pub start: u64,
    /// The starts so far, including the current one.
    #[serde(skip)]
    pub lineage: Lineage,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut parts = f.debug_struct("Identity");
        parts.field("node", &self.node).field("cluster", &self.cluster).field("generation", &self.generation);
        parts.finish_non_exhaustive()
    }
}

/// Reads FORMAT and its copy; `None` in a new folder. Of two that can be read the newer counts: the other was damaged, or a
/// crash came between their writes.
///
/// # Errors
/// `InvalidData`: neither can be read, they are of two folders, of an unknown version, or missing beside other files of ours.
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
    let progress = |Identity { generation, cluster, lineage, .. }: &Identity| {
        (*generation, cluster.is_some(), lineage.is_announced(), lineage.rejection().is_some())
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
    for other in ["journal", "CURRENT"] {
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
    let Ok((identity, lineage)) = envelope::unseal::<(Identity, Vec<u8>)>(path, MAGIC, VERSION, bytes) else {
        return envelope::unseal(path, MAGIC, VERSION, bytes);
    };
    let unreadable = |error| envelope::invalid(format!("{} cannot be read: {error}", path.display()));
    Ok(Identity { lineage: Lineage::decode(&lineage).map_err(unreadable)?, ..identity })
}

/// The identity of this folder with its generation raised; made if the folder is new. Durable on return.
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
            Identity { node, cluster: None, generation: Generation(0), secret, start: 0, lineage: Lineage::default() }
        }
    };
    identity.generation.0 += 1;
    identity.start = host.random_id();
    identity.lineage.begin(Start { generation: identity.generation, id: identity.start });
    write(disk, dir, &identity)?;
    Ok(identity)
}

/// Deletes all files of ours, those that say whose they are last: cut short, the folder is still refused as what it was.
pub(super) fn erase(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let (whose, rest): (Vec<_>, Vec<_>) =
        disk.list(dir)?.into_iter().partition(|name| [FILE, COPY].iter().any(|it| name == Path::new(it)));
    let foreign = |name: &PathBuf| NOT_OURS.iter().any(|other| name == Path::new(other));
    for name in rest.into_iter().filter(|name| !foreign(name)).chain(whose) {
        let path = dir.join(name);
        disk.remove(&path).or_else(|_| disk.remove_dir_all(&path))?;
    }
    disk.sync_dir(dir)
}

/// Writes FORMAT and its copy; durable on return.
pub(super) fn write(disk: &dyn Disk, dir: &Path, identity: &Identity) -> io::Result<()> {
    let lineage = identity.lineage.encode();
    let bytes = match lineage.is_empty() {
        true => envelope::seal(MAGIC, VERSION, identity)?,
        false => envelope::seal(MAGIC, VERSION, &(identity, lineage))?,
    };
    envelope::replace(disk, &dir.join(FILE), &bytes)?;
    envelope::replace(disk, &dir.join(COPY), &bytes)
}
