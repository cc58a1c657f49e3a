//! The STARTS file records the latest known start of each peer. Without it, a node that was down could mistake an old
//! copy of a peer's data directory for the current one.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use weft_cluster_base::ids::{NodeId, Start};

use super::envelope::{self, Magic};
use weft_host::Disk;

const MAGIC: &Magic = b"WEFTSTRT";
const VERSION: u32 = 1;
const FILE: &str = "STARTS";

/// Reads the recorded starts. Returns none if the file is missing or corrupt. Corruption is only logged, because the
/// registry and the links soon provide the same information.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> BTreeMap<NodeId, Start> {
    let path = dir.join(FILE);
    if !disk.exists(&path) {
        return BTreeMap::new();
    }
    let read = envelope::read_file(disk, &path).and_then(|bytes| envelope::unseal(&path, MAGIC, VERSION, &bytes));
    read.unwrap_or_else(|error| {
        tracing::warn!(%error, "the start records of other nodes are lost; they are rebuilt as the nodes reconnect");
        BTreeMap::new()
    })
}

/// Replaces the file. Durable on return.
pub(super) fn write(disk: &dyn Disk, dir: &Path, starts: &BTreeMap<NodeId, Start>) -> io::Result<()> {
    envelope::replace(disk, &dir.join(FILE), &envelope::seal(MAGIC, VERSION, starts)?)
}
