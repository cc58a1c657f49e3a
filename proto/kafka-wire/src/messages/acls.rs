//! DescribeAcls, CreateAcls and DeleteAcls: manage access control entries.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct DescribeAclsRequest {
        resource_type_filter: i8,
        resource_name_filter: Option<String>,
        pattern_type_filter: i8 [1..] = 3,
        principal_filter: Option<String>,
        host_filter: Option<String>,
        operation: i8,
        permission_type: i8,
    }

    struct DescribeAclsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        resources: Vec<DescribeAclsResource>,
    }

    struct DescribeAclsResource {
        resource_type: i8,
        resource_name: String,
        pattern_type: i8 [1..] = 3,
        acls: Vec<AclDescription>,
    }

    struct AclDescription {
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsRequest {
        creations: Vec<AclEntry>,
    }

    /// An entry to create, or a filter for entries to delete. Only a filter has null fields.
    struct AclEntry {
        resource_type: i8,
        resource_name: Option<String>,
        pattern_type: i8 [1..] = 3,
        principal: Option<String>,
        host: Option<String>,
        operation: i8,
        permission_type: i8,
    }

    struct CreateAclsResponse {
        throttle_time_ms: i32,
        results: Vec<AclCreationResult>,
    }

    struct AclCreationResult {
        error_code: ErrorCode,
        error_message: Option<String>,
    }

    struct DeleteAclsRequest {
        filters: Vec<AclEntry>,
    }

    struct DeleteAclsResponse {
        throttle_time_ms: i32,
        filter_results: Vec<DeleteAclsFilterResult>,
    }

    struct DeleteAclsFilterResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        matching_acls: Vec<DeleteAclsMatchingAcl>,
    }

    struct DeleteAclsMatchingAcl {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        pattern_type: i8 [1..] = 3,
        principal: String,
        host: String,
        operation: i8,
        permission_type: i8,
    }
}
