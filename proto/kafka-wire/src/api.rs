//! The supported APIs, their versions and their message types.

use std::ops::RangeInclusive;

use crate::field::{Field, first};
use crate::{DecodeError, Reader, Writer, messages};

/// The body of a request or a response. The caller checks that `version` is supported.
pub trait Message: Sized {
    const API: ApiKey;

    fn decode(reader: &mut Reader, version: i16) -> Result<Self, DecodeError>;

    /// Omits the fields that `version` does not have.
    fn encode(&self, writer: &mut Writer, version: i16);
}

/// The body of a request.
pub trait Request: Message {
    const KEY: ApiKey = Self::API;
    const VERSIONS: RangeInclusive<i16> = Self::API.versions();

    type Response: Message;
}

macro_rules! apis {
    ($(
        $api:ident = $code:literal, $versions:expr $(, flexible from $flexible:literal)?
            => $module:ident::{$request:ident, $response:ident};
    )*) => {
        /// A supported API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ApiKey {
            $($api,)*
        }

        impl ApiKey {
            /// The APIs that ApiVersions advertises. `api as usize` is an index into this list.
            pub const ALL: &[Self] = &[$(Self::$api,)*];

            pub const fn from_code(code: i16) -> Option<Self> {
                match code {
                    $($code => Some(Self::$api),)*
                    _ => None,
                }
            }

            /// Returns the API's number on the wire.
            pub const fn code(self) -> i16 {
                match self {
                    $(Self::$api => $code,)*
                }
            }

            /// Returns the API's name in Kafka, such as `ListOffsets`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$api => stringify!($api),)*
                }
            }

            /// Returns the versions that are advertised and can be decoded.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self {
                    $(Self::$api => $versions,)*
                }
            }

            pub(crate) const fn is_flexible(self, version: i16) -> bool {
                match self {
                    $(Self::$api => first!($(version >= $flexible,)? false),)*
                }
            }
        }

        #[cfg(test)]
        pub(crate) const CODECS: &[crate::tests::Codec] = &[$(
            crate::tests::Codec::of::<messages::$module::$request>(),
            crate::tests::Codec::of::<messages::$module::$response>(),
        )*];

        $(
            impl_message!($api, messages::$module::$request);
            impl_message!($api, messages::$module::$response);

            impl Request for messages::$module::$request {
                type Response = messages::$module::$response;
            }
        )*
    };
}

impl ApiKey {
    /// Returns the newest version for a client that knows no topic IDs. Later versions of Produce and Fetch have no topic names,
    /// those of FindCoordinator and OffsetFetch have a list in place of the group's name, and DeleteTopics has another list.
    pub const fn newest_version_with_names(self) -> i16 {
        match self {
            Self::Produce | Self::Fetch => 12,
            Self::FindCoordinator => 3,
            Self::OffsetFetch => 7,
            Self::DeleteTopics => 5,
            _ => *self.versions().end(),
        }
    }
}

macro_rules! impl_message {
    ($api:ident, $type:ty) => {
        impl Message for $type {
            const API: ApiKey = ApiKey::$api;

            fn decode(reader: &mut Reader, version: i16) -> Result<Self, DecodeError> {
                reader.flexible = Self::API.is_flexible(version);
                Self::read(reader, version)
            }

            fn encode(&self, writer: &mut Writer, version: i16) {
                writer.flexible = Self::API.is_flexible(version);
                self.write(writer, version);
            }
        }
    };
}

apis! {
    // Versions 0 to 2 use record formats that are rejected, but older librdkafka compresses only if version 0 is advertised.
    Produce = 0, 0..=13, flexible from 9 => produce::{ProduceRequest, ProduceResponse};
    Fetch = 1, 4..=18, flexible from 12 => fetch::{FetchRequest, FetchResponse};
    ListOffsets = 2, 1..=10, flexible from 6 => list_offsets::{ListOffsetsRequest, ListOffsetsResponse};
    Metadata = 3, 0..=13, flexible from 9 => metadata::{MetadataRequest, MetadataResponse};
    OffsetCommit = 8, 2..=9, flexible from 8 => offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
    OffsetFetch = 9, 1..=9, flexible from 6 => offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};
    FindCoordinator = 10, 0..=6, flexible from 3 => find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
    JoinGroup = 11, 0..=9, flexible from 6 => join_group::{JoinGroupRequest, JoinGroupResponse};
    Heartbeat = 12, 0..=4, flexible from 4 => heartbeat::{HeartbeatRequest, HeartbeatResponse};
    LeaveGroup = 13, 0..=5, flexible from 4 => leave_group::{LeaveGroupRequest, LeaveGroupResponse};
    SyncGroup = 14, 0..=5, flexible from 4 => sync_group::{SyncGroupRequest, SyncGroupResponse};
    DescribeGroups = 15, 0..=6, flexible from 5 => describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse};
    ListGroups = 16, 0..=5, flexible from 3 => list_groups::{ListGroupsRequest, ListGroupsResponse};
    SaslHandshake = 17, 0..=1 => sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
    ApiVersions = 18, 0..=4, flexible from 3 => api_versions::{ApiVersionsRequest, ApiVersionsResponse};
    CreateTopics = 19, 2..=7, flexible from 5 => create_topics::{CreateTopicsRequest, CreateTopicsResponse};
    DeleteTopics = 20, 1..=6, flexible from 4 => delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
    DeleteRecords = 21, 0..=2, flexible from 2 => delete_records::{DeleteRecordsRequest, DeleteRecordsResponse};
    InitProducerId = 22, 0..=5, flexible from 2 => init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
    OffsetForLeaderEpoch = 23, 2..=4, flexible from 4
        => offset_for_leader_epoch::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
    // Later versions are for requests between brokers.
    AddPartitionsToTxn = 24, 0..=3, flexible from 3
        => transactions::{AddPartitionsToTxnRequest, AddPartitionsToTxnResponse};
    AddOffsetsToTxn = 25, 0..=4, flexible from 3 => transactions::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
    EndTxn = 26, 0..=5, flexible from 3 => transactions::{EndTxnRequest, EndTxnResponse};
    TxnOffsetCommit = 28, 0..=5, flexible from 3 => transactions::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
    DescribeAcls = 29, 0..=3, flexible from 2 => acls::{DescribeAclsRequest, DescribeAclsResponse};
    CreateAcls = 30, 0..=3, flexible from 2 => acls::{CreateAclsRequest, CreateAclsResponse};
    DeleteAcls = 31, 0..=3, flexible from 2 => acls::{DeleteAclsRequest, DeleteAclsResponse};
    DescribeConfigs = 32, 1..=4, flexible from 4 => describe_configs::{DescribeConfigsRequest, DescribeConfigsResponse};
    AlterConfigs = 33, 0..=2, flexible from 2 => alter_configs::{AlterConfigsRequest, AlterConfigsResponse};
    DescribeLogDirs = 35, 0..=4, flexible from 2
        => describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};
    SaslAuthenticate = 36, 0..=2, flexible from 2
        => sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
    CreatePartitions = 37, 0..=3, flexible from 2
        => create_partitions::{CreatePartitionsRequest, CreatePartitionsResponse};
    DeleteGroups = 42, 0..=2, flexible from 2 => delete_groups::{DeleteGroupsRequest, DeleteGroupsResponse};
    IncrementalAlterConfigs = 44, 0..=1, flexible from 1
        => incremental_alter_configs::{IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse};
    OffsetDelete = 47, 0..=0 => offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
    DescribeClientQuotas = 48, 0..=1, flexible from 1
        => describe_client_quotas::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
    DescribeUserScramCredentials = 50, 0..=0, flexible from 0
        => scram_credentials::{DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse};
    AlterUserScramCredentials = 51, 0..=0, flexible from 0
        => scram_credentials::{AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse};
    DescribeCluster = 60, 0..=2, flexible from 0 => describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
    DescribeProducers = 61, 0..=0, flexible from 0
        => transaction_admin::{DescribeProducersRequest, DescribeProducersResponse};
    DescribeTransactions = 65, 0..=0, flexible from 0
        => transaction_admin::{DescribeTransactionsRequest, DescribeTransactionsResponse};
    ListTransactions = 66, 0..=1, flexible from 0
        => transaction_admin::{ListTransactionsRequest, ListTransactionsResponse};
    ConsumerGroupHeartbeat = 68, 0..=1, flexible from 0
        => consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
    ConsumerGroupDescribe = 69, 0..=1, flexible from 0
        => consumer_group_describe::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};
    DescribeTopicPartitions = 75, 0..=0, flexible from 0
        => describe_topic_partitions::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
}
