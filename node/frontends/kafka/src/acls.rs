//! The ACL APIs, which are advertised only so that their users get an error with a remedy.
//!
//! They respond like a Kafka cluster without an authorizer, from which tools conclude that there are no ACLs to manage.

use std::future::{Ready, ready};

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::acls::{
    AclCreationResult, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilterResult, DeleteAclsRequest,
    DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResponse,
};

use crate::context::RequestContext;

const CODE: ErrorCode = ErrorCode::SECURITY_DISABLED;
const MESSAGE: &str = "Weft has roles instead of ACLs; manage them with `weft role` and `weft grant`";

pub(crate) fn describe_acls(_: &RequestContext, _: DescribeAclsRequest) -> Ready<DescribeAclsResponse> {
    ready(DescribeAclsResponse { error_code: CODE, error_message: Some(MESSAGE.to_owned()), ..Default::default() })
}

pub(crate) fn create_acls(_: &RequestContext, request: CreateAclsRequest) -> Ready<CreateAclsResponse> {
    let result = AclCreationResult { error_code: CODE, error_message: Some(MESSAGE.to_owned()) };
    ready(CreateAclsResponse { throttle_time_ms: 0, results: vec![result; request.creations.len()] })
}

pub(crate) fn delete_acls(_: &RequestContext, request: DeleteAclsRequest) -> Ready<DeleteAclsResponse> {
    let error_message = Some(MESSAGE.to_owned());
    let result = DeleteAclsFilterResult { error_code: CODE, error_message, matching_acls: Vec::new() };
    ready(DeleteAclsResponse { throttle_time_ms: 0, filter_results: vec![result; request.filters.len()] })
}
