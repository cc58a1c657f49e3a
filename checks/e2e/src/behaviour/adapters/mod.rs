//! One adapter per protocol.

mod cloudevents;
mod grpc;
mod grpc_call;
mod http;
mod kafka;
mod producer;
mod sse;
mod thrift;
mod websocket;

use super::frontend::Frontend;

pub(super) const ALL: &[&dyn Frontend] = &[
    &grpc::Grpc,
    &grpc::GrpcPublishStream,
    &http::HttpPolling,
    &sse::ServerSentEvents,
    &websocket::WebSocket,
    &thrift::Thrift,
    &kafka::Kafka,
    &producer::RustProducer,
];

/// The protocol of a case's other clients.
pub(super) const REFERENCE: &dyn Frontend = &grpc::Grpc;
