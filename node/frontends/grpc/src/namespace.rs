//! Gives the requests that name no namespace that of their `weft-namespace` header.

use tonic::Request;
use weft_proto::v1;
use weft_proto::v1::{publish_stream_request, subscribe_request};

/// A request message that can name a namespace.
pub(crate) trait Namespaced {
    fn namespace_mut(&mut self) -> Option<&mut String>;

    /// Sets the namespace, unless the message names one.
    fn default_namespace(&mut self, default: &str) {
        if let Some(namespace) = self.namespace_mut()
            && namespace.is_empty()
        {
            namespace.push_str(default);
        }
    }
}

/// Returns the namespace for those messages of a request that name none. Empty means `default`.
pub(crate) fn default_of<T>(request: &Request<T>) -> String {
    weft_api::header_namespace(request.metadata().as_ref())
}

/// Returns the request with its namespace resolved.
pub(crate) fn resolved<T: Namespaced>(mut request: Request<T>) -> Request<T> {
    let default = default_of(&request);
    request.get_mut().default_namespace(&default);
    request
}

macro_rules! namespaced {
    ($($message:ident)*) => {
        $(impl Namespaced for v1::$message {
            fn namespace_mut(&mut self) -> Option<&mut String> {
                Some(&mut self.namespace)
            }
        })*
    };
}

// The requests of backups and quotas are absent, because they describe a cluster's state, whoever sends them.
namespaced! {
    AbortKafkaTransactionRequest AcceptLossRequest BindHandlerRequest CancelDelayedEventRequest CheckSchemaRequest
    ConfigureGroupRequest ConfigureServiceRequest ConfigureTopicRequest CreateGroupRequest CreateTopicRequest
    DeleteGroupRequest DeleteKafkaGroupRequest DeleteSchemaRequest DeleteTopicRequest DeregisterInstanceRequest
    DescribeFlowRequest DescribeGroupRequest DescribeKafkaGroupRequest DescribeSchemaRequest DescribeServiceRequest
    DescribeSlotsRequest DescribeTopicRequest GetKeyRequest GetTrafficRequest ListDecisionsRequest
    JobRequest ListDelayedEventsRequest ListFailedCallsRequest ListGroupsRequest ListHandlersRequest ListKafkaGroupsRequest
    ListKafkaTransactionsRequest ListPendingEventsRequest ListSchedulesRequest ListSchemasRequest
    ListServicesRequest ListTopicsRequest PauseScheduleRequest PublishRequest RegisterInstanceRequest RequestEvent
    ScheduleRequest SeekGroupRequest SetKafkaGroupOffsetsRequest SetSchemaRequest SettleEventsRequest
    SubmitCallRequest TapServiceRequest TicketRequest TruncateTopicRequest UnbindHandlerRequest WatchSlotsRequest
}

impl Namespaced for v1::CreateScheduleRequest {
    fn namespace_mut(&mut self) -> Option<&mut String> {
        self.schedule.as_mut().map(|schedule| &mut schedule.namespace)
    }
}

impl Namespaced for v1::PublishStreamRequest {
    fn namespace_mut(&mut self) -> Option<&mut String> {
        match &mut self.frame {
            Some(publish_stream_request::Frame::Open(open)) => Some(&mut open.namespace),
            _ => None,
        }
    }
}

impl Namespaced for v1::SubscribeRequest {
    fn namespace_mut(&mut self) -> Option<&mut String> {
        match &mut self.frame {
            Some(subscribe_request::Frame::Open(open)) => Some(&mut open.namespace),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_sets_only_an_empty_namespace() {
        for (named, expected) in [("", "shop"), ("default", "default")] {
            let mut request = Request::new(v1::PublishRequest { namespace: named.into(), ..Default::default() });
            request.metadata_mut().insert("weft-namespace", "shop".parse().expect("it is ASCII"));
            assert_eq!(resolved(request).into_inner().namespace, expected, "{named}");
        }
    }
}
