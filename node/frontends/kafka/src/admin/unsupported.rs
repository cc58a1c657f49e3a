//! APIs that are advertised only so that their users get an error with a remedy.
//!
//! The other unsupported APIs are not advertised, and clients report that without sending a request.

use std::future::{Ready, ready};

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};

use crate::context::RequestContext;

/// Rejects every topic, because the partition count is fixed.
pub(crate) fn create_partitions(
    _: &RequestContext,
    request: CreatePartitionsRequest,
) -> Ready<CreatePartitionsResponse> {
    const MESSAGE: &str = "Weft cannot add partitions to a topic; create a new topic with more partitions";
    let results = request.topics.into_iter().map(|topic| CreatePartitionsTopicResult {
        name: topic.name,
        error_code: ErrorCode::INVALID_PARTITIONS,
        error_message: Some(MESSAGE.to_owned()),
    });
    ready(CreatePartitionsResponse { throttle_time_ms: 0, results: results.collect() })
}
