//! Packs the outputs of many acks into few batches.

use std::collections::BTreeMap;

use weft_batch::{BatchError, EVENT_BYTES_MAX, Limits, Packer};
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::{OutputBatch, RoutedOutput};

/// Size of a batch at which the next one begins, in bytes.
const BATCH_BYTES: usize = 512 << 10;

/// Collects outputs by destination partition, and keeps their order within each.
#[derive(Debug, Default)]
pub struct OutputPacker {
    open: BTreeMap<(u32, u32), Packer>,
    full: Vec<OutputBatch>,
}

impl OutputPacker {
    /// Adds an output. An event without a time gets `now`.
    ///
    /// # Panics
    ///
    /// If the event fails `weft_batch::check_event`.
    pub fn push(&mut self, output: RoutedOutput, now: Millis) {
        let destination = (output.topic, output.partition);
        let limits = Limits {
            batch_bytes: BATCH_BYTES,
            event_bytes: EVENT_BYTES_MAX,
            ids_alone: output.deduplicates,
            ..Limits::default()
        };
        let packer = self.open.entry(destination).or_insert_with(|| Packer::new(limits));
        let event = output.event.unwrap_or_default();
        let mut pushed = packer.push(&event, now.0);
        if matches!(pushed, Err(BatchError::Full)) {
            self.full.extend(finish(destination, packer));
            pushed = packer.push(&event, now.0);
        }
        pushed.expect("an empty batch holds any valid event");
    }

    /// Returns all batches.
    pub fn finish(mut self) -> Vec<OutputBatch> {
        self.full.extend(self.open.iter_mut().filter_map(|(destination, packer)| finish(*destination, packer)));
        self.full
    }
}

fn finish((topic, partition): (u32, u32), packer: &mut Packer) -> Option<OutputBatch> {
    let count = u32::try_from(packer.count()).expect("a batch has at most BATCH_EVENTS_MAX events");
    let packed = packer.finish(Some((topic, partition)), None).ok()?;
    Some(OutputBatch { topic, partition, packed, count })
}

#[cfg(test)]
mod tests {
    use weft_batch::Batch;
    use weft_proto::v1::Event;

    use super::*;

    #[test]
    fn batches_keep_the_order_of_each_destination() {
        let mut packer = OutputPacker::default();
        let plain = |data: &'static str| Event { data: data.into(), ..Event::default() };
        for (topic, event) in [
            (1, plain("a")),
            (2, plain("b")),
            (1, plain("c")),
            (1, Event { id: "7".into(), ..plain("d") }),
            (1, Event { deliver_at_ms: 9, ..plain("e") }),
            (2, plain("f")),
        ] {
            packer.push(RoutedOutput { topic, partition: 0, event: Some(event), deduplicates: true }, Millis(1));
        }
        let summary = |batch: OutputBatch| {
            let packed = Batch::parse(batch.packed).unwrap();
            let data = (0..batch.count).flat_map(|index| packed.decode(index).unwrap().data);
            format!("{}:{}", batch.topic, String::from_utf8(data.collect()).unwrap())
        };
        assert_eq!(packer.finish().into_iter().map(summary).collect::<Vec<_>>(), ["1:ac", "1:d", "1:e", "2:bf"]);
    }
}
