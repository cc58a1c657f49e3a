//! Deliveries without a cluster, for unit tests of handlers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tokio::time::Instant;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{self, AckAnswer, Event, Output, SubscribeOpen};

use super::PauseSwitch;
use super::consumer::ConsumerShared;
use super::delivery::Delivery;
use super::group::ConsumerState;
use crate::telemetry::Metrics;

/// How a handler has settled a [`FakeDelivery`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Settlement {
    /// The event was acked.
    Acked {
        /// The result of [`Handle::ack_with`](crate::Handle::ack_with), or empty.
        result: Bytes,
        /// The outputs of [`Handle::ack_and_publish`](crate::Handle::ack_and_publish).
        outputs: Vec<Output>,
    },
    /// The event was nacked.
    Nacked {
        /// Zero selects the group's backoff.
        delay: Duration,
        /// The reason, or empty.
        reason: String,
    },
    /// The event was postponed.
    Postponed {
        /// The time until its next delivery.
        delay: Duration,
    },
    /// The event was dead-lettered.
    Parked {
        /// The reason, or empty.
        reason: String,
    },
}

/// Records how a handler settles a delivery.
///
/// # Examples
///
/// ```
/// # async fn example() {
/// use weft_sdk::testing::{FakeDelivery, Settlement};
///
/// let (delivery, fake) = FakeDelivery::new("orders", weft_sdk::event("alice", "not a number"));
/// let ((), settlement) = fake.run(async move { delivery.handle.park("invalid total") }).await;
/// assert_eq!(settlement, Some(Settlement::Parked { reason: "invalid total".into() }));
/// # }
/// ```
pub struct FakeDelivery {
    shared: Arc<ConsumerShared>,
}

impl FakeDelivery {
    /// Returns the first delivery of an event, and its recorder. Set the delivery's `attempt` if the handler reads it.
    pub fn new(topic: &str, event: Event) -> (Delivery, FakeDelivery) {
        let now = Instant::now();
        let mut state = ConsumerState::new(1, Duration::ZERO);
        state.deliver(
            vec![v1::Delivery { attempt: 1, event: event.encode_to_vec().into(), ..v1::Delivery::default() }],
            now,
        );
        let (lease, delivery) = state.take(now).expect("the event was just delivered");

        let open = SubscribeOpen { topic: topic.to_owned(), ..SubscribeOpen::default() };
        let shared = Arc::new(ConsumerShared::new(&open, Arc::new(Metrics::new()), PauseSwitch::new(), state));
        let delivery = Delivery::new(&shared, lease, delivery).expect("the event was just encoded");
        (delivery, FakeDelivery { shared })
    }

    /// Runs a handler's future, and confirms its ack. Returns its output, and how it has settled the delivery, if it has.
    pub async fn run<T>(self, handler: impl Future<Output = T>) -> (T, Option<Settlement>) {
        let mut handler = std::pin::pin!(handler.fuse());
        let mut settlement = None;
        loop {
            tokio::select! {
                biased;
                output = &mut handler => return (output, settlement.or_else(|| self.receive())),
                () = self.shared.work.notified() => settlement = settlement.or_else(|| self.receive()),
            }
        }
    }

    /// Responds to the consumer's frames as a node would.
    fn receive(&self) -> Option<Settlement> {
        let mut state = self.shared.lock();
        for frame in state.frames() {
            let (request_id, settlement) = match frame {
                Frame::Ack(ack) => (ack.request_id, Settlement::Acked { result: ack.result, outputs: Vec::new() }),
                Frame::AckPublish(frame) => {
                    let outputs = frame.acks.into_iter().flat_map(|ack| ack.outputs).collect();
                    (frame.request_id, Settlement::Acked { result: Bytes::new(), outputs })
                }
                Frame::Nack(nack) if nack.postpone => {
                    return Some(Settlement::Postponed { delay: Duration::from_millis(nack.delay_ms.into()) });
                }
                Frame::Nack(nack) if nack.park => return Some(Settlement::Parked { reason: nack.reason }),
                Frame::Nack(nack) => {
                    return Some(Settlement::Nacked {
                        delay: Duration::from_millis(nack.delay_ms.into()),
                        reason: nack.reason,
                    });
                }
                _ => continue,
            };
            state.handle_ack_answer(AckAnswer { request_id, refused: Vec::new() });
            return Some(settlement);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{event, output};

    #[tokio::test]
    async fn records_and_confirms_the_first_settlement() {
        let (order, fake) = FakeDelivery::new("orders", event("alice", "2.80"));
        let handler = async move {
            order
                .handle
                .ack_and_publish_confirmed([output("invoices", event("alice", order.event.data.clone()))])
                .await?;
            order.handle.park("too late");
            assert!(order.handle.ack_and_publish([output("receipts", event("alice", ""))]).is_err());
            assert!(order.handle.ack_with("result").is_err());
            Ok::<_, crate::Error>(())
        };
        let (Ok(()), Some(Settlement::Acked { outputs, .. })) = fake.run(handler).await else { panic!("an ack") };
        assert_eq!(outputs.iter().map(|output| output.topic.as_str()).collect::<Vec<_>>(), ["invoices"]);

        let (order, fake) = FakeDelivery::new("orders", event("alice", ""));
        let (delay, reason) = (Duration::from_secs(5), "busy");
        let ((), settlement) = fake.run(async move { order.handle.nack_because(delay, reason) }).await;
        assert_eq!(settlement, Some(Settlement::Nacked { delay, reason: reason.into() }));

        let (order, fake) = FakeDelivery::new("orders", event("alice", ""));
        assert_eq!(fake.run(async move { drop(order) }).await.1, None);
    }
}
