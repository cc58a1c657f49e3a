//! Request-reply over topics.

use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Ack, Event, RequestEvent};

use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::Error;
use crate::telemetry;

/// The maximum reply timeout.
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Extra time beyond the reply timeout for the node's own response to arrive.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

impl Client {
    /// Publishes a request event and waits for the first reply.
    ///
    /// The request is retried only if no subscriber can have received it.
    ///
    /// # Errors
    ///
    /// - `NoResponder` if the topic has no subscriber.
    /// - `Deadline` if no reply arrives within `timeout`.
    /// - `Invalid` if `timeout` exceeds 10 minutes.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use std::time::Duration;
    ///
    /// let reply = client.request("prices", weft_sdk::event("espresso", ""), Duration::from_secs(2)).await?;
    /// println!("price: {}", String::from_utf8_lossy(&reply.data));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn request(&self, topic: &str, event: Event, timeout: Duration) -> Result<Event, Error> {
        let mut replies = self.request_many(topic, event, timeout, 1).await?;
        replies.pop().ok_or_else(|| Error::unknown("the node sent an empty response"))
    }

    /// Publishes a request event and waits for up to `count` replies (at most 1,000).
    ///
    /// If `timeout` expires first, returns the replies received so far.
    ///
    /// # Errors
    ///
    /// See [`Client::request`].
    pub async fn request_many(
        &self,
        topic: &str,
        event: Event,
        timeout: Duration,
        count: u32,
    ) -> Result<Vec<Event>, Error> {
        self.request_with(topic, event, timeout, count, Ack::Accepted).await
    }

    /// Like [`Client::request_many`], with an acknowledgement level for the request event.
    ///
    /// With `Accepted`, which the other request methods use, the request can be lost if the partition's owner (its
    /// leader) fails, and no reply arrives. With `Committed`, the request is fsynced on a majority of replicas before
    /// the wait for replies starts, or the publish fails.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` if `ack` is `Handled`. See also [`Client::request`].
    pub async fn request_with(
        &self,
        topic: &str,
        mut event: Event,
        timeout: Duration,
        count: u32,
        ack: Ack,
    ) -> Result<Vec<Event>, Error> {
        if timeout > REPLY_TIMEOUT_MAX {
            return Err(Error::invalid(format!("the reply timeout must be at most 10 minutes, not {timeout:?}")));
        }
        telemetry::inject(&mut event, None);
        let request = RequestEvent {
            topic: topic.to_owned(),
            namespace: self.configured_namespace().to_owned(),
            event: Some(event),
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            replies_max: count,
            ack: ack.into(),
        };
        // The node enforces the timeout. The local deadline only covers a node that does not respond.
        let deadline = Instant::now() + timeout + RESPONSE_GRACE;
        let call = |channel, request| async move {
            EventsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).request(request).await
        };
        let answer = self.run("request", request, call, false, deadline).await?;
        Ok(answer.replies)
    }

    /// Replies to a request event from any client, or to an event that names a reply topic.
    ///
    /// If the request has an `id`, the reply carries it in the `weft-correlation-id` header.
    ///
    /// # Errors
    ///
    /// - `Invalid` if `to` has no reply address.
    /// - `NotFound` if the requester is no longer waiting.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let mut consumer = client.subscriber("prices").group("pricing").await?;
    /// let request = consumer.next().await?;
    /// client.reply(&request.event, weft_sdk::event("", "2.80")).await?;
    /// request.handle.ack();
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reply(&self, to: &Event, mut reply: Event) -> Result<(), Error> {
        telemetry::inject(&mut reply, None);
        let request = weft_batch::reply_to(to, reply)
            .ok_or_else(|| Error::invalid("the event expects no reply: it was published, not sent as a request"))?;
        let reply = |channel, request| async move { EventsClient::new(channel).reply(request).await };
        self.rpc_once("reply", request, reply).await.map(drop)
    }
}
