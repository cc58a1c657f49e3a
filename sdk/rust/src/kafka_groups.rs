//! Administration of the consumer groups of Kafka clients.

use weft_proto::v1::kafka_groups_client::KafkaGroupsClient;
use weft_proto::v1::{
    DeleteKafkaGroupRequest, DescribeKafkaGroupRequest, ListKafkaGroupsRequest, SetKafkaGroupOffsetsRequest,
};
pub use weft_proto::v1::{
    KafkaAssignment, KafkaGroup, KafkaGroupMember, KafkaGroupOffset, KafkaGroupState, KafkaGroupSummary,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::token::Channel;

/// Manages the Kafka groups in the client's namespace. Returned by [`Client::kafka_groups`].
///
/// Unlike a Weft consumer group, a Kafka group can span topics and has one committed offset per partition.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let group = client.kafka_groups().describe("billing").await?;
/// let lag: u64 = group.offsets.iter().filter_map(|offset| offset.lag).sum();
/// println!("{} members, lag {lag}", group.members.len());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct KafkaGroups {
    client: Client,
}

impl Client {
    /// Returns the operations on the consumer groups of Kafka clients.
    pub fn kafka_groups(&self) -> KafkaGroups {
        KafkaGroups { client: self.clone() }
    }
}

impl KafkaGroups {
    /// Lists the groups that have a topic that the caller may subscribe to, by name. The namespace `*` selects all namespaces.
    ///
    /// # Errors
    ///
    /// Fails if any coordinator does not respond.
    pub async fn list(&self) -> Result<Vec<KafkaGroupSummary>, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request = ListKafkaGroupsRequest { all_namespaces: namespace == "*", namespace };
        let call =
            |channel, request: ListKafkaGroupsRequest| async move { stub(channel).list_kafka_groups(request).await };
        Ok(self.client.rpc("list Kafka groups", request, call).await?.groups)
    }

    /// Returns a group's members, committed offsets and lag.
    ///
    /// # Errors
    ///
    /// `UnknownGroup`, or `PermissionDenied` without permission to subscribe to any of the group's topics. The offsets of topics
    /// that the caller may not subscribe to are omitted.
    pub async fn describe(&self, group: &str) -> Result<KafkaGroup, Error> {
        let request = DescribeKafkaGroupRequest {
            name: group.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
        };
        let call = |channel, request: DescribeKafkaGroupRequest| async move {
            stub(channel).describe_kafka_group(request).await
        };
        self.client.rpc("describe a Kafka group", request, call).await
    }

    /// Commits all of `offsets` or none, and creates the group if necessary.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the group has members. Also `UnknownTopic`, `UnknownPartition` or `PermissionDenied`.
    pub async fn set_offsets(&self, group: &str, offsets: Vec<KafkaGroupOffset>) -> Result<(), Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request = SetKafkaGroupOffsetsRequest { name: group.to_owned(), namespace, offsets };
        let call = |channel, request: SetKafkaGroupOffsetsRequest| async move {
            stub(channel).set_kafka_group_offsets(request).await
        };
        self.client.rpc("set the offsets of a Kafka group", request, call).await.map(drop)
    }

    /// Deletes a group and its offsets.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the group has members. Also `UnknownGroup` or `PermissionDenied`.
    pub async fn delete(&self, group: &str) -> Result<(), Error> {
        let request = DeleteKafkaGroupRequest {
            name: group.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
        };
        let call =
            |channel, request: DeleteKafkaGroupRequest| async move { stub(channel).delete_kafka_group(request).await };
        self.client.rpc_once("delete a Kafka group", request, call).await.map(drop)
    }
}

fn stub(channel: Channel) -> KafkaGroupsClient<Channel> {
    KafkaGroupsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX)
}
