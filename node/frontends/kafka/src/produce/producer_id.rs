//! InitProducerId: opens the session of an idempotent or transactional producer.

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use weft_proto::v1::ErrorCode as WeftCode;

use crate::context::RequestContext;
use crate::transactions::init_transactions;

pub(crate) async fn init_producer_id(
    context: &RequestContext,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let failure = |error_code| InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() };
    if let Some(id) = request.transactional_id.as_deref().filter(|id| !id.is_empty()) {
        return init_transactions(context, id, &request).await.unwrap_or_else(failure);
    }
    match context.frontend.backends.sessions.open_producer(&context.caller, String::new()).await {
        // The ID is new, so its epoch can start at 0 as in Kafka. Clients raise the epoch themselves.
        Ok(producer) => InitProducerIdResponse { producer_id: producer.producer_id as i64, ..Default::default() },
        Err(error) if matches!(error.code(), WeftCode::Unauthenticated | WeftCode::PermissionDenied) => {
            failure(ErrorCode::CLUSTER_AUTHORIZATION_FAILED)
        }
        // Clients retry this code without looking for a transaction coordinator. An ID that was assigned but lost does no harm.
        Err(_) => failure(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS),
    }
}
