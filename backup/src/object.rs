//! Objects: stored batches of one partition, one behind the other, under a name that says which.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use weft_batch::{Batch, Header};

/// Bytes of an object, unless a single batch has more.
pub(crate) const OBJECT_BYTES: usize = 16 << 20;

/// Events `first..end` of a partition, without gaps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) first: u64,
    pub(crate) end: u64,
    /// Of the entry that has stored its last batch. Logs that agree there agree before it, too (Raft's log matching).
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
}

impl Object {
    /// Its name within its partition's folder: the same events have the same name, whoever writes them.
    pub(crate) fn name(&self) -> String {
        let Object { first, end, term, index, bytes, sha256 } = self;
        format!("{first:020}-{end:020}-{term}-{index}-{bytes}-{sha256}")
    }

    /// The object of this name; `None`: it is none, or not all of it is there.
    pub(crate) fn parse(name: &str, bytes: u64) -> Option<Object> {
        let (numbers, sha256) = name.rsplit_once('-')?;
        let numbers: Result<Vec<u64>, _> = numbers.split('-').map(str::parse).collect();
        let [first, end, term, index, _] = numbers.ok()?[..] else { return None };
        let object = Object { first, end, term, index, bytes, sha256: sha256.to_owned() };
        // An editor's copy of an object, such as `NAME~`, has the same size.
        let is_hash = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_hash && first < end && object.name() == name).then_some(object)
    }

    /// Whether `bytes` are its content.
    ///
    /// # Errors
    /// What they are instead.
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
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Gathers batches for an object.
#[derive(Default)]
pub(crate) struct Writer {
    bytes: BytesMut,
    first: u64,
    last: Option<Header>,
}

impl Writer {
    /// Whether a batch belongs into this object: it is the next, and there is room for it.
    pub(crate) fn takes(&self, batch: &Batch) -> bool {
        self.last.is_none_or(|last| {
            last.end_offset() == batch.header().base_offset && self.bytes.len() + batch.bytes().len() <= OBJECT_BYTES
        })
    }

    pub(crate) fn push(&mut self, batch: &Batch) {
        if self.last.is_none() {
            self.first = batch.header().base_offset;
        }
        self.bytes.extend_from_slice(batch.bytes());
        self.last = Some(*batch.header());
    }

    /// What was gathered, if anything was; it is empty again.
    pub(crate) fn finish(&mut self) -> Option<(Object, Bytes)> {
        let last = self.last.take()?;
        let bytes = self.bytes.split().freeze();
        let term = last.term;
        let index = last.raft_index;
        let sha256 = sha256(&bytes);
        let first = self.first;
        let end = last.end_offset();
        let len = bytes.len() as u64;
        Some((Object { first, end, term, index, bytes: len, sha256 }, bytes))
    }
}

/// The batches of an object's content, in order.
///
/// # Errors
/// What is no batch.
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

/// Of the objects that a place holds of a partition, those that lie one behind the other from `start` on, up to `end` at most. The
/// first may begin earlier.
pub(crate) fn chain(held: &[Object], start: u64, end: u64) -> Vec<Object> {
    let mut chain: Vec<Object> = Vec::new();
    let mut at = start;
    loop {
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
        Object { first, end, term, index: end, bytes: 9, sha256: sha256(&first.to_le_bytes()) }
    }

    fn batch(base_offset: u64, events: usize) -> Batch {
        let mut packer = Packer::new(Limits::default());
        (0..events).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
        let packed = Batch::parse(packer.finish(None, None).expect("it has events")).expect("packed here");
        let stamp = Stamp { topic: 1, partition: 2, base_offset, term: 3, raft_index: base_offset, log_time_ms: 5 };
        Batch::parse([packed.stamp(stamp), packed.body()].concat().into()).expect("as a shard stores it")
    }

    #[test]
    fn a_name_says_all_that_an_object_is() {
        let object = object(5, 90, 2);
        assert_eq!(Object::parse(&object.name(), 9), Some(object.clone()));
        assert_eq!(Object::parse(&object.name(), 8), None, "a part of it is not it: it is written anew");
        for wrong in ["", "5-90-2-90-9-ab", &object.name()[1..], "a-b-c-d-e-f"] {
            assert_eq!(Object::parse(wrong, 9), None, "{wrong:?}");
        }
    }

    #[test]
    fn only_what_is_not_there_is_missing() {
        let held = [object(0, 10, 1), object(10, 20, 1), object(10, 30, 1), object(40, 50, 1), object(30, 99, 2)];
        let ends = |start, end| chain(&held, start, end).iter().map(|object| object.end).collect::<Vec<_>>();
        assert_eq!(ends(0, 35), [10, 30], "the longest of those that begin there");
        assert_eq!(ends(0, 20), [10, 20], "what came after the backup began is not of it");
        assert_eq!(ends(5, 30), [10, 30], "events before the start were deleted meanwhile");
        assert_eq!(ends(35, 99), [99]);
        assert!(ends(99, 120).is_empty() && ends(0, 5).is_empty());
    }

    #[test]
    fn batches_come_back_as_they_were() {
        let one = batch(7, 3);
        let two = batch(10, 2);
        let late = batch(13, 1);
        let mut writer = Writer::default();
        assert!(writer.finish().is_none());
        for batch in [&one, &two] {
            assert!(writer.takes(batch));
            writer.push(batch);
        }
        assert!(!writer.takes(&late), "an object has no gaps");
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
