//! Reads the events of deliveries, and sends them to their consumers in frames.

use std::io;

use bytes::BytesMut;
use weft_cluster_events::delivery::{self, ConsumerId, Input};
use weft_proto::internal::v1::deliver_response::Frame;
use weft_proto::v1::{Delivery, DeliveryFrame};

use super::DispatchTask;
use crate::dispatch::flow::DeliveryTiming;

/// Bytes of events in one delivery frame; one event may exceed it.
const FRAME_BYTES_MAX: usize = 256 << 10;

impl DispatchTask {
    pub(super) async fn deliver(
        &mut self,
        consumer: ConsumerId,
        deliveries: Vec<delivery::Delivery>,
    ) -> io::Result<()> {
        let mut frame = DeliveryFrame::default();
        let mut bytes = 0;
        self.replica.shared.metrics.deliveries.inc_by(deliveries.len() as u64);
        let log_time = self.replica.state().shard.log_time();
        let log_time = self.replica.log_time(log_time);
        let mut timings = Vec::with_capacity(deliveries.len());
        for delivery in deliveries {
            let Some(event) = self.event(delivery.partition, delivery.offset).await? else {
                self.input(Input::Missing { partition: delivery.partition, offset: delivery.offset });
                continue;
            };
            timings.push(DeliveryTiming::of(&delivery, &event, log_time));
            let event = event.bytes;
            if bytes + event.len() > FRAME_BYTES_MAX && !frame.deliveries.is_empty() {
                self.send(consumer, std::mem::take(&mut frame));
                bytes = 0;
            }
            bytes += event.len();
            frame.deliveries.push(Delivery {
                partition: delivery.partition,
                offset: delivery.offset,
                epoch: self.epoch.0,
                attempt: delivery.attempt,
                event,
                dispatch: self.core.dispatch_number(delivery.partition).unwrap_or(self.number),
                suspect: self.core.is_suspect(delivery.partition, delivery.offset),
            });
        }
        self.flow.record_deliveries(&timings);
        if !frame.deliveries.is_empty() {
            self.send(consumer, frame);
        }
        Ok(())
    }

    /// Hands a frame to the consumer's stream.
    fn send(&mut self, consumer: ConsumerId, mut frame: DeliveryFrame) {
        self.log_redeliveries(&frame);

        // The events are copied, so that a frame that waits does not keep their whole batches in memory.
        let mut copies = BytesMut::with_capacity(frame.deliveries.iter().map(|delivery| delivery.event.len()).sum());
        for delivery in &mut frame.deliveries {
            copies.extend_from_slice(&delivery.event);
            delivery.event = copies.split().freeze();
        }
        // If the stream has ended, its last message is already queued. Only that tells a clean leave from a crash.
        if let Some(frames) = self.consumers.get(&consumer) {
            let _ = frames.send(Ok(Frame::Deliveries(frame)));
        }
    }
}
