//! Describes the calls that wait in a queue, for the console.

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::durable;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{KeyedCallRecord, QueuedRequest};
use weft_proto::v1::{Error, FailedCall};

use crate::DurableCalls;
use crate::call_id::CallId;
use crate::headers::IDEMPOTENCY_KEY;
use crate::report::CallReport;
use crate::request::stored_header;
use crate::store::RecordKey;

impl DurableCalls {
    /// Describes the call of an event in a service's queue, in the form of the list of failed calls: without its query, headers and
    /// body. Returns `None` if the call has ended, or `data` is not a request.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, or the call's record cannot be read.
    pub fn describe_waiting<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        service: &'a str,
        data: Bytes,
    ) -> BoxFuture<'a, Result<Option<FailedCall>, Error>> {
        Box::pin(async move {
            let namespace = names::namespace_or_default(namespace);
            self.check_administrator(caller, "list queued calls", namespace, service)?;
            let Ok(QueuedRequest { digest, secret, call: Some(request) }) = QueuedRequest::decode(data) else {
                return Ok(None);
            };
            let key = RecordKey { namespace: namespace.to_owned(), service: service.to_owned(), digest };
            let record = match self.read(&key).await? {
                Some(stored) if !durable::is_final(stored.record.state()) => stored.record,
                _ => return Ok(None),
            };
            let Some(submission) = durable::submission_of(&record, &secret).cloned() else { return Ok(None) };

            let idempotency_key = stored_header(&request, IDEMPOTENCY_KEY).unwrap_or_default();
            let report = CallReport::new(&CallId { key, secret }, KeyedCallRecord { response: None, ..record });
            Ok(Some(FailedCall {
                call: Some(report.call),
                principal: submission.principal,
                path: submission.path,
                idempotency_key: String::from_utf8_lossy(idempotency_key).into_owned(),
            }))
        })
    }
}
