//! Copies the events of one partition to a place: those that are not there yet.

use weft_sdk::{Client, ErrorCode, StartAt};

use crate::definitions::answered;
use crate::error::Error;
use crate::export::Pending;
use crate::manifest::Partition;
use crate::object::{Object, Writer, chain};
use crate::{Place, Progress, aside, place};

/// What it takes to copy a partition.
pub(crate) struct Copy {
    pub(crate) client: Client,
    pub(crate) place: Place,
    /// The topic's folder there, and its name here.
    pub(crate) folder: String,
    pub(crate) topic: String,
    pub(crate) partition: usize,
    /// Events `start..end` are wanted.
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// Some of them go while others come.
    pub(crate) compacted: bool,
    /// What has to be exported in addition to the events.
    pub(crate) pending: Pending,
    /// What the place has of the partition.
    pub(crate) held: Vec<Object>,
    pub(crate) progress: Progress,
    /// Bytes that were written.
    pub(crate) written: u64,
}

impl Copy {
    /// Copies; returns what the partition consists of then, and the bytes that were written for it.
    pub(crate) async fn run(mut self) -> Result<(Partition, u64), Error> {
        let exported = self.export().await?;
        let objects = self.events().await?;
        Ok((Partition { start: Some(self.start), end: self.end, objects, ..exported }, self.written))
    }

    async fn events(&mut self) -> Result<Vec<Object>, Error> {
        while self.start < self.end {
            let before = chain(&self.held, self.start, self.end);
            match self.go_on(before).await {
                Ok(Some(objects)) => return Ok(objects),
                Ok(None) => {}
                // Events have been deleted because they were old, and the rest is still wanted.
                Err(Error::Cluster(error)) if error.code() == ErrorCode::OffsetTrimmed => {
                    let (start, _) = self.held_now().await?;
                    if start <= self.start {
                        return Err(error.into());
                    }
                    self.start = start;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Vec::new())
    }

    /// Writes what comes behind these objects. `None` if the last of them is of another log: then it is forgotten.
    async fn go_on(&mut self, mut objects: Vec<Object>) -> Result<Option<Vec<Object>>, Error> {
        let mut last = objects.last().cloned();
        let mut at = last.as_ref().map_or(self.start, |last| last.end);
        // From the last event that is there: whether the log has the same one tells whether it is the same log. Nodes that were put
        // back to older copies of their disks give offsets a second time.
        let from = if last.is_some() { at - 1 } else { at };
        let partition = u32::try_from(self.partition).expect("a topic has at most 1,024");
        let subscriber = self.client.subscriber(&self.topic).partition(partition);
        let subscriber = subscriber.start(StartAt::Offset(from));
        let subscriber = if self.compacted { subscriber } else { subscriber.until_end() };
        let mut observer = subscriber.observe().await?;
        let mut writer = Writer::default();
        let mut gaps = false;
        while at < self.end || last.is_some() {
            let Some(stored) = observer.next_batch().await? else { break };
            let header = stored.batch.header();
            if let Some(last) = last.take() {
                if (header.term, header.raft_index, header.end_offset()) != (last.term, last.index, last.end) {
                    self.held.retain(|object| *object != last);
                    return Ok(None);
                }
                continue;
            }
            if !writer.takes(&stored.batch) {
                objects.extend(self.write(&mut writer, self.folder.clone()).await?);
            }
            gaps |= at < header.base_offset;
            at = header.end_offset();
            writer.push(&stored.batch);
            (self.progress)(stored.batch.bytes().len() as u64);
            if self.compacted && at >= self.end && std::mem::take(&mut gaps) {
                // One that had gone before it was read may have a newer one of its key beyond the end. That is there by now.
                self.end = self.end.max(self.held_now().await?.1);
            }
        }
        if at < self.end {
            let message = format!(
                "partition {partition} of topic {} ended at offset {at}, before the expected end {}; retry the backup",
                self.topic, self.end
            );
            return Err(Error::Refused(message));
        }
        objects.extend(self.write(&mut writer, self.folder.clone()).await?);
        Ok(Some(objects))
    }

    /// Writes the gathered batches, if any, as an object in `folder`.
    pub(crate) async fn write(&mut self, writer: &mut Writer, folder: String) -> Result<Option<Object>, Error> {
        let mut full = std::mem::take(writer);
        let Some((object, bytes)) = aside(move || full.finish()).await else { return Ok(None) };
        self.written += object.bytes;
        self.place.put(&place::object(&folder, self.partition, &object), bytes).await?;
        Ok(Some(object))
    }

    /// The first offset that the partition has now, and the next to be given.
    async fn held_now(&self) -> Result<(u64, u64), Error> {
        let described = answered(&self.client, &self.topic).await?;
        let held = described.partitions.get(self.partition);
        Ok(held.map_or((0, 0), |place| (place.start_offset.unwrap_or_default(), place.end_offset.unwrap_or_default())))
    }
}
