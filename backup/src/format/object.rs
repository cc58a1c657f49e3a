//! Backup objects: consecutive stored batches of one partition, under a name that identifies their content.

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use weft_batch::{Batch, Header};
use weft_proto::v1::OffsetGap;

/// Maximum size of an object, unless a single batch is larger.
pub(crate) const OBJECT_BYTES: usize = 16 << 20;

/// The events of a partition from offset `first` to below `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) first: u64,
    pub(crate) end: u64,
    /// The number of offsets in `first..end` that have no event.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) missing: u64,
    /// The term and index of the Raft entry that stored the last batch. By Raft's log matching property, logs that
    /// agree there also agree before it. The index is 0 if the object omits events that were committed after its cut.
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
    /// Set if a restore uses only a part of a stored object. The offsets above then describe that part.
    #[serde(skip)]
    pub(crate) part_of: Option<Box<Object>>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Object {
    /// Whether another backup may include the object.
    pub(crate) fn is_reusable(&self) -> bool {
        self.index > 0
    }

    /// Returns the object that the location holds.
    pub(crate) fn stored(&self) -> &Object {
        self.part_of.as_deref().unwrap_or(self)
    }

    /// Returns the part of the object that has `batches`, which follow each other in it. `None` if there are none.
    pub(crate) fn part(&self, batches: &[Batch]) -> Option<Object> {
        let first = batches.first()?.header().base_offset;
        let end = batches.last()?.header().end_offset();
        let events: u64 = batches.iter().map(|batch| u64::from(batch.count())).sum();
        let stored = self.stored().clone();
        Some(Object { first, end, missing: end - first - events, part_of: Some(Box::new(stored.clone())), ..stored })
    }

    pub(crate) fn events(&self) -> u64 {
        (self.end - self.first).saturating_sub(self.missing)
    }

    /// Returns the object's name in its partition's directory. It depends only on the content, so concurrent backups
    /// agree on it.
    pub(crate) fn name(&self) -> String {
        let Object { first, end, missing, term, index, bytes, sha256, .. } = self.stored();
        // Earlier releases ignore a name with this number, so they never take the object for one without gaps.
        let missing = if *missing > 0 { format!("-{missing}") } else { String::new() };
        format!("{first:020}-{end:020}-{term}-{index}-{bytes}{missing}-{sha256}")
    }

    /// Parses a file's name. Returns `None` if it is not an object's name.
    pub(crate) fn parse(name: &str) -> Option<Object> {
        let (numbers, sha256) = name.rsplit_once('-')?;
        let numbers: Result<Vec<u64>, _> = numbers.split('-').map(str::parse).collect();
        let numbers = numbers.ok()?;
        let [first, end, term, index, bytes, ..] = numbers[..] else { return None };
        let missing = numbers.get(5).copied().unwrap_or(0);
        let object = Object { first, end, missing, term, index, bytes, sha256: sha256.to_owned(), part_of: None };
        // An editor's copy of an object, such as `NAME~`, has the same size.
        let is_hash = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_hash && first < end && object.name() == name).then_some(object)
    }

    /// Checks `bytes` against the object's size and hash.
    ///
    /// # Errors
    /// A description of the mismatch.
    pub(crate) fn check(&self, bytes: &[u8]) -> Result<(), String> {
        if bytes.len() as u64 != self.bytes {
            return Err(format!("it has {} bytes, not {}", bytes.len(), self.bytes));
        }
        let found = sha256(bytes);
        if found != self.sha256 { Err(format!("its SHA-256 is {found}")) } else { Ok(()) }
    }
}

/// The SHA-256 of bytes, in hex.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// Collects batches into an object.
#[derive(Default)]
pub(crate) struct ObjectWriter {
    pub(crate) bytes: BytesMut,
    first: u64,
    events: u64,
    last: Option<Header>,
    /// Makes the object one that is not [reusable](Object::is_reusable).
    pub(crate) omits_events: bool,
}

impl ObjectWriter {
    /// Returns whether a batch fits in this object.
    pub(crate) fn takes(&self, batch: &Batch) -> bool {
        self.last.is_none() || self.bytes.len() + batch.bytes().len() <= OBJECT_BYTES
    }

    pub(crate) fn push(&mut self, batch: &Batch) {
        if self.last.is_none() {
            self.first = batch.header().base_offset;
        }
        self.events += u64::from(batch.count());
        self.bytes.extend_from_slice(batch.bytes());
        self.last = Some(*batch.header());
    }

    /// Returns the collected object, if there is one, and resets the writer.
    pub(crate) fn finish(&mut self) -> Option<(Object, Bytes)> {
        let last = self.last.take()?;
        let bytes = self.bytes.split().freeze();
        let term = last.term;
        let index = if self.omits_events { 0 } else { last.raft_index };
        let sha256 = sha256(&bytes);
        let first = self.first;
        let end = last.end_offset();
        let len = bytes.len() as u64;
        let missing = end - first - std::mem::take(&mut self.events);
        Some((Object { first, end, missing, term, index, bytes: len, sha256, part_of: None }, bytes))
    }
}

/// Splits an object's content into batches.
///
/// # Errors
/// A batch is malformed or truncated.
pub(crate) fn batches(mut bytes: Bytes) -> Result<Vec<Batch>, String> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let header = Header::read(&bytes).map_err(|error| error.to_string())?;
        let len = header.len as usize;
        if len > bytes.len() {
            return Err(format!("a batch of {len} bytes where {} are left", bytes.len()));
        }
        batches.push(Batch::parse(bytes.split_to(len)).map_err(|error| error.to_string())?);
    }
    Ok(batches)
}

/// Selects from the existing objects, `held`, a run that starts at `start` and does not pass `end`. The first object may begin
/// before `start`. The topic must not be compacted, and only one of `gaps` can separate two objects.
pub(crate) fn chain(held: &[Object], start: u64, end: u64, gaps: &[OffsetGap]) -> Vec<Object> {
    let mut chain: Vec<Object> = Vec::new();
    let mut at = start;
    loop {
        at = gaps.iter().find(|gap| gap.start == at).map_or(at, |gap| gap.end);
        let follows = |object: &&Object| {
            let begins = if chain.is_empty() { object.first <= at } else { object.first == at };
            begins && at < object.end && object.end <= end
        };
        let newest = |object: &&Object| (object.end, object.term, object.index);
        let Some(next) = held.iter().filter(follows).max_by_key(newest) else { return chain };
        at = next.end;
        chain.push(next.clone());
    }
}

#[cfg(test)]
mod tests {
    use weft_batch::{Limits, Packer, Stamp};
    use weft_proto::v1::Event;

    use super::*;

    fn object(first: u64, end: u64, term: u64) -> Object {
        Object { first, end, term, index: end, bytes: 9, sha256: sha256(&first.to_le_bytes()), ..Object::default() }
    }

    fn batch(base_offset: u64, events: usize) -> Batch {
        let mut packer = Packer::new(Limits::default());
        (0..events).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
        let packed = Batch::parse(packer.finish(None, None).expect("it has events")).expect("packed here");
        let stamp = Stamp { topic: 1, partition: 2, base_offset, term: 3, raft_index: base_offset, log_time_ms: 5 };
        Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).expect("as a shard stores it")
    }

    #[test]
    fn object_round_trips_through_its_name() {
        let object = object(5, 90, 2);
        assert_eq!(Object::parse(&object.name()), Some(object.clone()));
        for wrong in ["", "5-90-2-90-9-ab", &object.name()[1..], "a-b-c-d-e-f"] {
            assert_eq!(Object::parse(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn gaps_do_not_split_an_object() {
        let mut writer = ObjectWriter::default();
        for base_offset in (0..1_000).map(|index| 5 + index * 3) {
            let batch = batch(base_offset, 2);
            assert!(writer.takes(&batch));
            writer.push(&batch);
        }
        let (object, bytes) = writer.finish().expect("it has batches");
        assert_eq!((object.first, object.end, object.events()), (5, 3_004, 2_000));
        assert!(object.name().contains(&format!("-{}-999-", bytes.len())), "{}", object.name());
        assert_eq!(Object::parse(&object.name()), Some(object));
    }

    #[test]
    fn chains_existing_objects() {
        let held = [object(0, 10, 1), object(10, 20, 1), object(10, 30, 1), object(40, 50, 1), object(30, 99, 2)];
        let ends = |start, end| chain(&held, start, end, &[]).iter().map(|object| object.end).collect::<Vec<_>>();
        assert_eq!(ends(0, 35), [10, 30], "the longest of those that begin there");
        assert_eq!(ends(0, 20), [10, 20], "objects past the end are not used");
        assert_eq!(ends(5, 30), [10, 30], "events before the start were deleted meanwhile");
        assert_eq!(ends(35, 99), [99]);
        assert!(ends(99, 120).is_empty() && ends(0, 5).is_empty());
        assert_eq!(chain(&held, 0, 60, &[OffsetGap { start: 30, end: 40 }]).len(), 3, "a gap does not end the chain");
    }

    #[test]
    fn batches_round_trip_through_an_object() {
        let one = batch(7, 3);
        let two = batch(10, 2);
        let mut writer = ObjectWriter::default();
        assert!(writer.finish().is_none());
        for batch in [&one, &two] {
            assert!(writer.takes(batch));
            writer.push(batch);
        }
        let (object, bytes) = writer.finish().expect("it has batches");
        assert_eq!((object.first, object.end, object.term, object.index), (7, 12, 3, 10));
        assert_eq!(object.check(&bytes), Ok(()));
        let back = batches(bytes.clone()).expect("they are batches");
        assert_eq!(back.iter().map(Batch::bytes).collect::<Vec<_>>(), [one.bytes(), two.bytes()]);

        let mut damaged = bytes.to_vec();
        damaged[200] ^= 1;
        assert!(object.check(&damaged).is_err_and(|why| why.contains("SHA-256")));
        assert!(object.check(&bytes[1..]).is_err_and(|why| why.contains("bytes, not")));
        assert!(batches(bytes.slice(..bytes.len() - 1)).is_err() && batches(bytes.slice(1..)).is_err());
    }
}
