//! The fields of the driver's commands. Each operation reads its own.

use serde::Deserialize;

use super::events::EventInput;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Command {
    pub(super) id: u64,
    pub(super) op: String,
    pub(super) client: String,
    pub(super) target: u64,
    pub(super) timeout_ms: Option<u64>,

    pub(super) servers: Vec<String>,
    pub(super) seeds_only: bool,
    pub(super) ignore_redirects: bool,
    pub(super) zone: String,
    pub(super) token: Option<String>,
    pub(super) token_file: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) tls_ca: Option<String>,
    pub(super) tls_cert: Option<String>,
    pub(super) tls_key: Option<String>,
    pub(super) compression: bool,

    pub(super) topic: String,
    pub(super) partitions: u32,
    pub(super) partition: Option<u32>,
    pub(super) offset: Option<u64>,
    pub(super) ticket: Option<u64>,
    pub(super) keep_results_ms: Option<u32>,
    pub(super) compacted: bool,
    pub(super) event_bytes_max: u32,
    pub(super) dedup_window_ms: Option<u32>,
    pub(super) partitioner: String,
    pub(super) group: String,
    pub(super) ack_deadline_ms: Option<u32>,
    pub(super) max_deliveries: Option<u32>,

    pub(super) event: EventInput,
    pub(super) events: Vec<EventInput>,
    pub(super) ack: String,
    pub(super) topics: Vec<String>,
    pub(super) mode: String,
    pub(super) concurrency: usize,
    pub(super) handler_timeout_ms: Option<u64>,
    pub(super) filter: String,
    pub(super) update_group: bool,
    pub(super) prioritize: bool,
    pub(super) max_events: usize,
    pub(super) max_wait_ms: u64,
    pub(super) start: String,
    pub(super) until_end: bool,

    /// Base64, except in `call`.
    pub(super) key: String,
    pub(super) data: String,
    pub(super) if_offset: Option<u64>,
    pub(super) if_absent: bool,
    pub(super) ttl_ms: Option<u64>,
    pub(super) r#try: bool,
    pub(super) service: String,
    pub(super) address: Option<String>,
    pub(super) idempotency_key: String,
    pub(super) call_id: String,
    pub(super) page_token: String,
    pub(super) wait_ms: u64,
}
