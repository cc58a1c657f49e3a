//! DescribeClientQuotas: lists the quotas of users and client IDs.

use crate::ErrorCode;
use crate::field::wire_structs;

wire_structs! {
    struct DescribeClientQuotasRequest {
        components: Vec<QuotaFilter>,
        strict: bool,
    }

    struct QuotaFilter {
        entity_type: String,
        match_type: i8,
        match_name: Option<String>,
    }

    struct DescribeClientQuotasResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        entries: Option<Vec<QuotaEntry>>,
    }

    struct QuotaEntry {
        entity: Vec<QuotaEntity>,
        values: Vec<QuotaValue>,
    }

    struct QuotaEntity {
        entity_type: String,
        entity_name: Option<String>,
    }

    struct QuotaValue {
        key: String,
        /// The bits of an `f64`.
        value: i64,
    }
}
