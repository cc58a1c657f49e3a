//! Proxies requests that have `Idempotency-Key` or `Prefer: respond-async`.

use weft_durable::{AsyncPreference, DurableCalls, send_response};
use weft_mesh::{
    BodyPart, BodySink, BodySource, CallClient, CallError, CallProxy, CallSpec, Http1Pool, HttpRequest,
    HttpResponseSink,
};

use crate::api::queued;

/// Queues the request if its client prefers that and its service allows it. Otherwise makes the call.
pub(super) async fn proxy(
    durable: &DurableCalls,
    calls: &CallProxy<Http1Pool>,
    call: &CallSpec<'_>,
    head: &HttpRequest,
    body: impl BodySource<Http1Pool>,
    client: &mut HttpResponseSink,
) -> Result<(), CallError> {
    let preference = AsyncPreference::read(head.0.headers());
    let plan = if preference.is_some() { durable.plan(call, head.0.uri().path()).await? } else { None };
    let Some((preference, plan)) = preference.zip(plan.filter(|plan| plan.has_queue())) else {
        return Box::pin(durable.proxy(calls, call, head, body, client)).await;
    };
    let report = durable.submit_proxied(&plan, call, head, body).await?;
    let mut report = queued::wait(durable, &call.caller, report, preference, call.deadline).await;
    if let Some(response) = report.response.take().filter(|_| !preference.wait.is_zero()) {
        return send_response::<Http1Pool>(response, client).await;
    }
    let (head, json) = queued::accepted(&report.call).into_parts();
    CallClient::<Http1Pool>::head(client, http::Response::from_parts(head, ()), false).await?;
    BodySink::<Http1Pool>::put(client, BodyPart::Data(json, true)).await
}
