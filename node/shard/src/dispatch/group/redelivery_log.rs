//! The debug log of redeliveries. The simulator reads its target and fields to check P4.

use weft_proto::v1::DeliveryFrame;

use super::DispatchTask;

impl DispatchTask {
    /// Logs each delivery of a frame that is not a first attempt.
    #[inline(never)] // Keeps the logging code out of the delivery path.
    pub(super) fn log_redeliveries(&self, frame: &DeliveryFrame) {
        for delivery in frame.deliveries.iter().filter(|delivery| delivery.attempt > 1) {
            let view = self.replica.shared.view();
            let topic = view.registry.topic_by_id(self.topic);
            let group = view.registry.group_by_id(self.group);
            tracing::debug!(
                target: "weft_shard::redelivery",
                namespace = topic.map(|topic| topic.namespace.as_str()),
                topic = topic.map(|topic| topic.name.as_str()),
                group = group.map(|group| group.name.as_str()),
                partition = delivery.partition,
                offset = delivery.offset,
                epoch = delivery.epoch,
                dispatch = delivery.dispatch,
                attempt = delivery.attempt,
                "redelivering an event"
            );
        }
    }
}
