//! Request and reply over topics.

use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Ack, Event, RequestEvent};

use crate::client::Client;
use crate::error::Error;

/// The longest that replies are waited for.
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// How much longer than asked for a node's answer is waited for.
const ANSWER_MAX: Duration = Duration::from_secs(2);

impl Client {
    /// Publishes an event that asks for a reply, and waits for the first one.
    ///
    /// Published again only where nobody can have seen it.
    ///
    /// # Errors
    /// `NoResponder` if nobody subscribes to the topic; `Deadline` if no reply came within `timeout`; `Invalid` if that is more than
    /// 10 minutes.
    pub async fn request(&self, topic: &str, event: Event, timeout: Duration) -> Result<Event, Error> {
        let mut replies = self.request_many(topic, event, timeout, 1).await?;
        replies.pop().ok_or_else(|| Error::unknown("the node sent an empty answer"))
    }

    /// The same for several who reply: returns when `count` replies are there (at most 1,000), or at the end of `timeout` with
    /// those that came.
    ///
    /// # Errors
    /// As of [`Client::request`].
    pub async fn request_many(
        &self,
        topic: &str,
        event: Event,
        timeout: Duration,
        count: u32,
    ) -> Result<Vec<Event>, Error> {
        self.request_with(topic, event, timeout, count, Ack::Accepted).await
    }

    /// The same with an ack level. With `Accepted`, as the others have it, a request can be lost with its owner, and no reply comes.
    /// With `Committed` it is on the disks of a majority before replies are waited for, or its publish fails.
    ///
    /// # Errors
    /// As of [`Client::request`]; `InvalidArgument` with `Handled`.
    pub async fn request_with(
        &self,
        topic: &str,
        event: Event,
        timeout: Duration,
        count: u32,
        ack: Ack,
    ) -> Result<Vec<Event>, Error> {
        if timeout > REPLY_TIMEOUT_MAX {
            return Err(Error::invalid(format!("replies are waited for 10 minutes at most, not {timeout:?}")));
        }
        let request = RequestEvent {
            topic: topic.to_owned(),
            namespace: self.namespace().to_owned(),
            event: Some(event),
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            replies_max: count,
            ack: ack.into(),
        };
        // The node says when the time is over; whoever does not hear that waits a little longer.
        let deadline = Instant::now() + timeout + ANSWER_MAX;
        let call = |channel, request| async move { EventsClient::new(channel).request(request).await };
        let answer = self.run("request", request, call, false, deadline).await?;
        Ok(answer.replies)
    }

    /// Replies to an event that came from [`Client::request`] of whatever client, or that names a topic for its replies. The reply
    /// bears its `id`, if it has one, in the header `weft-correlation-id`.
    ///
    /// # Errors
    /// `Invalid` if it asks for no reply; `NotFound` if nobody waits for it any more.
    pub async fn reply(&self, to: &Event, reply: Event) -> Result<(), Error> {
        let request = weft_batch::reply_to(to, reply)
            .ok_or_else(|| Error::invalid("the event asks for no reply: it was published, not requested"))?;
        let reply = |channel, request| async move { EventsClient::new(channel).reply(request).await };
        self.rpc_once("reply", request, reply).await.map(drop)
    }
}
