//! The low-level operations behind `weft backup`. Most programs should run that command instead.

use std::time::Duration;

use tokio::time::Instant;
use weft_proto::v1::backups_client::BackupsClient;
use weft_proto::v1::{
    ExportPartitionRequest, PartitionExport, RestoreChunk, RestorePartitionRequest, RestoreProgress,
    RestoreTopicRequest, RestoredTicks,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::token::Channel;

/// How long a request to a partition is retried: long enough for an election and for a node to restart.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(60);

/// Exports and restores partitions in the client's namespace. Returned by [`Client::backups`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let page = client.backups().export_partition("reminders", 0, 0).await?;
/// println!("{} batches of delayed events", page.delayed.len());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Backups {
    client: Client,
}

impl Client {
    /// Returns the operations that back up and restore partitions.
    pub fn backups(&self) -> Backups {
        Backups { client: self.clone() }
    }
}

impl Backups {
    /// Returns one page of a partition's delayed events and pending redeliveries. The first page has `from_ticket` 0.
    ///
    /// # Errors
    ///
    /// `UnknownTopic`, `UnknownPartition`, or `PermissionDenied` without permission to subscribe.
    pub async fn export_partition(
        &self,
        topic: &str,
        partition: u32,
        from_ticket: u64,
    ) -> Result<PartitionExport, Error> {
        let namespace = self.client.namespace().to_owned();
        let request =
            ExportPartitionRequest { topic: topic.to_owned(), namespace, partition, from_ticket, since_cut: None };
        self.call("export a partition", request, |mut rpc, request| async move { rpc.export_partition(request).await })
            .await
    }

    /// Calls any idempotent method of `weft.v1.Backups`, and retries it for up to a minute. `operation` names it in errors.
    ///
    /// # Errors
    ///
    /// The method's own, or a timeout.
    pub async fn call<Q: Clone, A, F, R>(&self, operation: &str, request: Q, method: F) -> Result<A, Error>
    where
        F: Fn(BackupsClient<Channel>, Q) -> R,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let call =
            |channel, request| method(BackupsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX), request);
        self.client.run(operation, request, call, true, Instant::now() + PARTITION_TIMEOUT).await
    }

    /// Creates a topic with its former ID if the cluster has not used that ID, and returns the ID that it got.
    ///
    /// # Errors
    ///
    /// `TopicExists`, or `PermissionDenied` without permission to administer the cluster.
    pub async fn restore_topic(&self, topic: RestoreTopicRequest) -> Result<u32, Error> {
        let request = RestoreTopicRequest { namespace: self.client.namespace().to_owned(), ..topic };
        let call = |channel: Channel, request: RestoreTopicRequest| async move {
            BackupsClient::new(channel).restore_topic(request).await
        };
        Ok(self.client.rpc_once("restore a topic", request, call).await?.id)
    }

    /// Stores batches from a backup with their original offsets and log times. Safe to retry.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the partition holds events from another source. Also `UnknownTopic`, or
    /// `PermissionDenied` without permission to administer the cluster.
    pub async fn restore_partition(
        &self,
        topic: &str,
        partition: u32,
        chunk: RestoreChunk,
    ) -> Result<RestoreProgress, Error> {
        self.restore(topic, partition, chunk, None).await
    }

    /// Makes a paused schedule continue after the ticks that it had published. `source` is that of the partition's chunks.
    ///
    /// # Errors
    ///
    /// `NotFound` if the schedule does not publish to the partition. See also [`Backups::restore_partition`].
    pub async fn restore_ticks(
        &self,
        topic: &str,
        partition: u32,
        source: u64,
        ticks: RestoredTicks,
    ) -> Result<(), Error> {
        self.restore(topic, partition, RestoreChunk { source, ..RestoreChunk::default() }, Some(ticks)).await.map(drop)
    }

    async fn restore(
        &self,
        topic: &str,
        partition: u32,
        chunk: RestoreChunk,
        ticks: Option<RestoredTicks>,
    ) -> Result<RestoreProgress, Error> {
        let namespace = self.client.namespace().to_owned();
        let request =
            RestorePartitionRequest { topic: topic.to_owned(), namespace, partition, chunk: Some(chunk), ticks };
        self.call(
            "restore a partition",
            request,
            |mut rpc, request| async move { rpc.restore_partition(request).await },
        )
        .await
    }
}
