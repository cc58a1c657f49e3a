//! P9: whatever happens to one node's files while it is down, it recovers automatically. Nothing is lost, no node
//! exits, and the others keep serving.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS};

use super::files::{copy_directory, list_files, read_files};
use super::load::Load;

/// How long the node may take to recover from any damage.
const HEALED_MAX: Duration = Duration::from_secs(30);
/// The limit for the routine check, whose machine may be slow and busy.
const HEALED_BUSY_MAX: Duration = Duration::from_secs(180);
/// How long the node runs between two rounds. This includes a checkpoint.
const BETWEEN: Duration = Duration::from_secs(1);
/// The longest that any partition may be without a receipt. The other nodes elect a leader immediately, long before
/// Raft's own election timeout.
const GAP_MAX: Duration = Duration::from_secs(25);
const SETTINGS: [(&str, &str); 2] =
    [("WEFT_STORAGE__CHECKPOINT_INTERVAL", "500ms"), ("WEFT_RAFT__SHARD_ELECTION", "30s")];
/// The node whose files are damaged.
const VICTIM: usize = 2;
/// The node that provides the files for `Damage::Swapped`.
const OTHER: usize = 1;
const READ_ATTEMPTS: usize = 10;

/// The kinds of damage to a file.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// A bit in the middle is flipped.
    Flipped,
    /// The second half is truncated.
    Cut,
    /// Nothing but zeros.
    Zeroed,
    Deleted,
    /// An earlier version of the file.
    Older,
    /// Another node's file of the same name, or of the same kind if it has none.
    Swapped,
}

/// The kinds of files. A round damages all files of one kind.
#[derive(Clone, Copy, Debug)]
enum Kind {
    /// The journal's newest file.
    JournalEnd,
    /// All files of the journal.
    Journal,
    Manifest,
    Current,
    /// The per-group state that checkpoints write.
    State,
    Segments,
    Identity,
    IdentityCopy,
    Starts,
}

/// The routine check's rounds, which run sequentially on one cluster. They cover every kind of file and of damage.
const ROUNDS: &[(Kind, Damage)] = &[
    (Kind::JournalEnd, Damage::Deleted),
    (Kind::JournalEnd, Damage::Older),
    (Kind::State, Damage::Deleted),
    (Kind::Current, Damage::Flipped),
    (Kind::Manifest, Damage::Cut),
    (Kind::Identity, Damage::Zeroed),
    (Kind::IdentityCopy, Damage::Cut),
    (Kind::Segments, Damage::Swapped),
    (Kind::Starts, Damage::Cut),
    (Kind::Journal, Damage::Flipped),
];
const KINDS: [Kind; 9] = [
    Kind::JournalEnd,
    Kind::Journal,
    Kind::Manifest,
    Kind::Current,
    Kind::State,
    Kind::Segments,
    Kind::Identity,
    Kind::IdentityCopy,
    Kind::Starts,
];
const DAMAGES: [Damage; 6] =
    [Damage::Flipped, Damage::Cut, Damage::Zeroed, Damage::Deleted, Damage::Older, Damage::Swapped];

/// Runs a subset of the combinations.
pub(super) async fn check() -> Result<Value> {
    rounds(ROUNDS, HEALED_BUSY_MAX).await
}

/// Runs every kind of damage on every kind of file.
pub(super) async fn check_all() -> Result<Value> {
    // An identity file from another node needs an operator's decision, so the node refuses to start and reports it.
    let judged = |kind, damage| matches!((kind, damage), (Kind::Identity | Kind::IdentityCopy, Damage::Swapped));
    let all = KINDS.into_iter().flat_map(|kind| DAMAGES.map(|damage| (kind, damage)));
    rounds(&all.filter(|(kind, damage)| !judged(*kind, *damage)).collect::<Vec<_>>(), HEALED_MAX).await
}

async fn rounds(rounds: &[(Kind, Damage)], healed_max: Duration) -> Result<Value> {
    let mut cluster = Cluster::start_with(3, &[SETTINGS, SMALL_DATA_DIRS].concat()).await?;
    let load = Load::start(cluster.addresses(), "damaged-folder", 8).await?;
    let mut healed = Vec::new();
    for (kind, damage) in rounds {
        let name = format!("{kind:?} {damage:?}");
        let earlier = cluster.data_dir(VICTIM).with_extension("earlier");
        copy_directory(&cluster.data_dir(VICTIM), &earlier).context("copy the data directory of a running node")?;
        tokio::time::sleep(BETWEEN).await;
        cluster.kill(VICTIM)?;
        let files = apply(&cluster, *kind, *damage, &earlier).with_context(|| name.clone())?;
        fs::remove_dir_all(&earlier)?;
        let began = Instant::now();
        let fenced = |cluster: &Cluster| anyhow::Ok(cluster.log(VICTIM)?.matches("the replica is fenced").count());
        let before = fenced(&cluster)?;
        cluster.start_node(VICTIM)?;
        healed_by(&mut cluster, began + healed_max).await.with_context(|| format!("{files} files: {name}"))?;
        let took = (began.elapsed().as_secs_f64() * 10.0).round() / 10.0;
        let fenced = fenced(&cluster)? - before;
        eprintln!("  {name}: {files} files, fenced {fenced} times, {took} s");
        healed.push(json!([name, fenced, took]));
    }
    let published = load.finish().await?;
    let gap = published.longest_gap;
    ensure!(gap < GAP_MAX, "no receipt for {gap:?}");
    for (node, name) in cluster.names().iter().enumerate() {
        let log = cluster.log(node)?;
        let panic = log.lines().find(|line| line.contains("panicked at"));
        ensure!(panic.is_none(), "{name} has panicked: {panic:?}");
    }
    let gap = u64::try_from(gap.as_millis())?;
    Ok(json!({"healed_s": healed, "events": published.events, "longest_gap_ms": gap}))
}

/// Waits until the cluster is healthy and the damaged node has no fenced replica.
async fn healed_by(cluster: &mut Cluster, deadline: Instant) -> Result<()> {
    loop {
        cluster.wait_healthy(deadline.saturating_duration_since(Instant::now())).await?;
        let metrics = cluster.metrics(VICTIM).await?;
        let fenced = metrics.lines().find(|line| line.starts_with("weft_raft_fenced_groups"));
        if fenced.context("the node counts its fenced groups")?.ends_with(" 0") {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the cluster is healthy, but the node's replicas are not all in use");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Applies the damage, and returns the number of files affected.
fn apply(cluster: &Cluster, kind: Kind, damage: Damage, earlier: &Path) -> Result<usize> {
    let directory = cluster.data_dir(VICTIM);
    let files = files_of(&directory, kind)?;
    ensure!(!files.is_empty(), "there is no such file");
    let others = match damage {
        Damage::Swapped => contents_of(&cluster.data_dir(OTHER), kind)?,
        _ => Vec::new(),
    };
    for (number, path) in files.iter().enumerate() {
        let bytes = fs::read(path)?;
        let damaged = match damage {
            Damage::Flipped => {
                let mut bytes = bytes;
                let middle = bytes.len() / 2;
                if let Some(byte) = bytes.get_mut(middle) {
                    *byte ^= 1;
                }
                bytes
            }
            Damage::Cut => bytes[..bytes.len() / 2].to_vec(),
            Damage::Zeroed => vec![0; bytes.len()],
            Damage::Older => match fs::read(earlier.join(path.strip_prefix(&directory)?)) {
                Ok(bytes) => bytes,
                // The file did not exist yet.
                Err(_) => {
                    fs::remove_file(path)?;
                    continue;
                }
            },
            Damage::Swapped => others.get(number).or(others.last()).context("the other node's file")?.clone(),
            Damage::Deleted => {
                fs::remove_file(path)?;
                continue;
            }
        };
        fs::write(path, damaged)?;
    }
    Ok(files.len())
}

/// The files of a kind, oldest first where they have an order.
fn files_of(directory: &Path, kind: Kind) -> Result<Vec<PathBuf>> {
    let mut files = list_files(directory)?;
    let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let in_directory = |path: &Path, prefix: &str| {
        path.parent().and_then(Path::file_name).is_some_and(|parent| parent.to_string_lossy().starts_with(prefix))
    };
    files.retain(|path| match kind {
        Kind::Journal | Kind::JournalEnd => in_directory(path, "journal"),
        Kind::Manifest => name(path).starts_with("MANIFEST-"),
        Kind::Current => name(path) == "CURRENT",
        Kind::State => name(path).starts_with("meta-"),
        Kind::Segments => in_directory(path, "t"),
        Kind::Identity => name(path) == "FORMAT",
        Kind::IdentityCopy => name(path) == "FORMAT.copy",
        Kind::Starts => name(path) == "STARTS",
    });
    if matches!(kind, Kind::JournalEnd) {
        let written = |path: &PathBuf| fs::metadata(path).and_then(|file| file.modified()).ok();
        files = files.into_iter().max_by_key(written).into_iter().collect();
    }
    files.sort();
    Ok(files)
}

/// Reads a running node's files of a kind. A checkpoint can replace all of them after they are listed, so it then lists them again.
fn contents_of(directory: &Path, kind: Kind) -> Result<Vec<Vec<u8>>> {
    for _ in 0..READ_ATTEMPTS {
        let contents = read_files(&files_of(directory, kind)?)?;
        if !contents.is_empty() {
            return Ok(contents);
        }
    }
    bail!("{} has no such file", directory.display())
}
