//! Reads the nodes' segment files at the end of a run, without using the storage crate.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use weft_batch::{Batch, HEADER_BYTES, Header};
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::{Cluster, DATA};
use crate::disk::SimDisk;
use crate::entropy::EPOCH;
use crate::history::{History, HistoryEvent};
use crate::plan::Plan;

/// How far log time may be ahead: the tolerated clock skew (`link.clock_tolerance`).
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// The ID of the workload's topic, which is the first to be created.
const EVENTS: u32 = 1;

/// The parts of a segment file's path: `shard-S/rREPLICA/tTOPIC-pINDEX/BASE[.vVERSION].seg`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    topic: u32,
    partition: u32,
    replica: u64,
    version: u64,
    base: u64,
}

/// Records the events on every node's disk in the history. Skips a node whose disk was corrupted, unless the plan
/// requires its repair.
///
/// # Errors
/// A segment is corrupt, or a batch has a future log time although most clocks are correct.
pub(crate) fn read(plan: &Plan, cluster: &Cluster<'_>, history: &History) -> Result<()> {
    let now = EPOCH + cluster.sim.elapsed();
    let latest = plan.has_reliable_median_clock().then(|| (now + CLOCK_TOLERANCE).as_millis() as i64);
    for (number, control) in cluster.controls.iter().enumerate() {
        if plan.heals || !plan.corrupts(number) {
            read_node(plan, &control.name, &control.disk, latest, history)?;
        }
    }
    Ok(())
}

fn read_node(plan: &Plan, node: &str, disk: &SimDisk, latest: Option<i64>, history: &History) -> Result<()> {
    let mut partitions: BTreeMap<(u32, u32), Vec<(Segment, std::path::PathBuf)>> = BTreeMap::new();
    for (path, _) in disk.files() {
        // Other topics hold dead letters.
        if let Some(segment) = parse_segment_path(&path).filter(|segment| segment.topic == EVENTS) {
            partitions.entry((segment.topic, segment.partition)).or_default().push((segment, path));
        }
    }
    for ((_, partition), mut files) in partitions {
        // A replica with a newer ID, and a newer version of a file, replace the older ones.
        let newest = files.iter().map(|(segment, _)| segment.replica).max();
        files.retain(|(segment, _)| Some(segment.replica) == newest);
        files.sort_by_key(|(segment, _)| (segment.base, std::cmp::Reverse(segment.version)));
        let mut next = 0;
        for (_, path) in files {
            let found = segment_contents(disk, &path).and_then(batches);
            // `guarantees::repair` reports the events that the node then lacks.
            if found.is_err() && plan.damages_files {
                continue;
            }
            for batch in found.with_context(|| format!("{node}: {}", path.display()))? {
                let time = batch.header().log_time_ms;
                ensure!(latest.is_none_or(|latest| time <= latest), "{node}: log time {time} is in the future");
                if batch.header().base_offset >= next {
                    next = batch.header().end_offset();
                    note(node, partition, &batch, history)?;
                }
            }
        }
    }
    Ok(())
}

fn note(node: &str, partition: u32, batch: &Batch, history: &History) -> Result<()> {
    let bytes = xxh3_64(batch.bytes());
    for index in 0..batch.count() {
        let id = batch.decode(index)?.id.parse().unwrap_or(u64::MAX);
        let offset = batch.header().base_offset + u64::from(index);
        let digest = bytes.wrapping_add(u64::from(index));
        history.add_at(0, "disks", HistoryEvent::OnDisk { node: node.to_owned(), partition, offset, id, digest });
    }
    Ok(())
}

/// Returns the segment at `path` as a plain concatenation of batches, with the bodies that it refers to.
///
/// # Errors
/// A header or a reference is invalid.
pub fn segment_contents(disk: &SimDisk, path: &Path) -> Result<Vec<u8>> {
    let stored = disk.contents(path)?;
    let mut rest = stored.as_slice();
    let mut body_file = None;
    let mut contents = Vec::new();
    while !rest.is_empty() {
        let context = format!("at byte {}", stored.len() - rest.len());
        let Some(mut reference) = rest.strip_prefix(b"WREF") else {
            let bytes = Header::read(rest).context(context.clone())?.len as usize;
            contents.extend_from_slice(rest.split_off(..bytes).context(context)?);
            continue;
        };
        let body_path = path.with_file_name(format!("{:020}.bodies", reference.try_get_u64_le()?));
        let position = usize::try_from(reference.try_get_u64_le()?)?;
        let body_bytes = Header::read(reference).context(context.clone())?.body_len();
        let (first_path, bodies) = match &body_file {
            Some(known) => known,
            None => body_file.insert((body_path.clone(), disk.contents(&body_path)?)),
        };
        ensure!(*first_path == body_path, "{context}: a segment must have only one body file");
        contents.extend_from_slice(&reference[..HEADER_BYTES]);
        contents.extend_from_slice(bodies.get(position..position + body_bytes).context(context)?);
        rest = &reference[HEADER_BYTES..];
    }
    Ok(contents)
}

fn batches(data: Vec<u8>) -> Result<Vec<Batch>> {
    let data = Bytes::from(data);
    let mut found = Vec::new();
    let mut at = 0;
    while at < data.len() {
        let header = Header::read(&data[at..]).with_context(|| format!("at byte {at}"))?;
        let end = at + HEADER_BYTES + header.body_len();
        ensure!(end <= data.len(), "the batch at byte {at} ends past the file");
        let batch = Batch::parse(data.slice(at..end)).with_context(|| format!("at byte {at}"))?;
        batch.check_body().with_context(|| format!("at byte {at}"))?;
        found.push(batch);
        at = end;
    }
    Ok(found)
}

fn parse_segment_path(path: &Path) -> Option<Segment> {
    let mut parts = path.strip_prefix(DATA).ok()?.iter().map(|part| part.to_str());
    parts.next()??.strip_prefix("shard-")?;
    let replica = parts.next()??.strip_prefix('r')?.parse().ok()?;
    let (topic, partition) = parts.next()??.strip_prefix('t')?.split_once("-p")?;
    let name = parts.next()??.strip_suffix(".seg")?;
    let (base, version) = name.split_once(".v").unwrap_or((name, "0"));
    Some(Segment {
        topic: topic.parse().ok()?,
        partition: partition.parse().ok()?,
        replica,
        version: version.parse().ok()?,
        base: base.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_segment_paths() {
        let path = Path::new("/data/shard-3/r17/t1-p2/00000000000000000042.v2.seg");
        let expected = Segment { topic: 1, partition: 2, replica: 17, version: 2, base: 42 };
        assert_eq!(parse_segment_path(path), Some(expected));
        assert_eq!(parse_segment_path(Path::new("/data/journal/J-0.wal")), None);
    }
}
