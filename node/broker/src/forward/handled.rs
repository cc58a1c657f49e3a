//! Queries the current shard leader for the consumer groups' results of events published with HANDLED.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, PartitionId};
use weft_cluster_events::rejections;
use weft_link::Lane;
use weft_proto::internal::v1::{AwaitHandled, AwaitHandledAnswer, ControlResponse, DeliverReply, control_response};
use weft_proto::v1::{Error, ErrorCode, Handled, Receipt};

use super::Forwarder;

/// Questions to other nodes that are open at a time. Each is answered within about a second; more stand in line.
pub(super) const QUESTIONS_MAX: usize = 1_024;
/// How long an owner may take: it answers after a second, whether there is news or not.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two tries while there is no owner.
const RETRY_AFTER: Duration = Duration::from_millis(50);

impl Forwarder {
    /// Waits for the groups' results for all events of a receipt. Returns `None` if they are not known by `until`, or are no longer
    /// kept.
    pub async fn handled(
        &self,
        caller: &Caller,
        partition: PartitionId,
        receipt: &Receipt,
        until: Instant,
    ) -> Option<Vec<Handled>> {
        let first = receipt.offset?;
        let mut known = 0;
        let mut handled = Vec::new();
        while known < receipt.count {
            let asked = AwaitHandled {
                topic: partition.topic.0,
                partition: partition.index,
                first: first + u64::from(known),
                count: receipt.count - known,
                caller: None,
            };
            let answer = match self.view().owner_of(partition) {
                Some(owner) => tokio::time::timeout_at(until, self.ask(caller, owner.node, asked)).await.ok()?,
                None => Err(rejections::no_owner(partition)),
            };
            match answer {
                Ok(answer) => {
                    handled.extend(answer.handled.into_iter().map(|it| Handled { event: it.event + known, ..it }));
                    known += answer.count;
                }
                Err(error) if error.code() == ErrorCode::NotFound => return None,
                Err(_) if Instant::now() + RETRY_AFTER < until => tokio::time::sleep(RETRY_AFTER).await,
                Err(_) => return None,
            }
        }
        Some(handled)
    }

    async fn ask(&self, caller: &Caller, owner: NodeId, asked: AwaitHandled) -> Result<AwaitHandledAnswer, Error> {
        if owner == self.inner.links.me().id {
            return self.inner.shards.handled(caller, asked).await;
        }
        let lost = || rejections::outcome_unknown("the connection to the shard leader was lost");
        let _turn = self.inner.questions.acquire().await.map_err(|_| lost())?;
        let asked = AwaitHandled { caller: caller.to_wire(), ..asked };
        let body = DeliverReply { await_handled: Some(asked), ..DeliverReply::default() }.encode_to_vec();
        let answer = self.inner.links.request(owner, Lane::Deliver, vec![body.into()], QUESTION_TIMEOUT).await;
        match ControlResponse::decode(answer.map_err(|_| lost())?).map(|answer| answer.response) {
            Ok(Some(control_response::Response::AwaitHandled(answer))) => Ok(answer),
            Ok(Some(control_response::Response::Error(error))) => Err(error),
            _ => Err(error(ErrorCode::Internal, "the shard leader returned an unexpected response")),
        }
    }
}
