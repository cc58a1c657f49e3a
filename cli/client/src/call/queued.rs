//! `weft call --async`, `--get`, `--cancel`, `--list-failed` and `--redrive`.

use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use weft_api::reason;
use weft_cli_base::args::Call;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names;
use weft_sdk::calls::{CallResponse, QueuedCall, SubmitCallRequest};

use super::{Requests, describe_service, feed, find, metadata};

/// Queues a call and prints its ID.
pub(super) async fn submit(
    call: &Call,
    input: Requests,
    method: &MethodDescriptor,
    target: &Target,
    output: &mut Output,
) -> Result<(), Failure> {
    if method.is_client_streaming() || method.is_server_streaming() {
        return Err(Failure::invalid(format!(
            "{} is a streaming method; only unary calls can be queued",
            method.name()
        )));
    }
    let (messages, mut requests) = tokio::sync::mpsc::channel(1);
    feed(input, method.clone(), messages).await?;
    let message = requests.recv().await.ok_or_else(|| Failure::invalid("there is no request message"))?;
    let headers = metadata(&call.headers, &target.namespace)?.into_headers();
    let texts = headers.iter().filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
    let request = SubmitCallRequest {
        service: method.parent_service().full_name().to_owned(),
        method: method.name().to_owned(),
        headers: texts.collect(),
        body: message.encode_to_vec().into(),
        ..SubmitCallRequest::default()
    };
    let queued = target.connect().await?.calls().submit_request(request).await?;
    output.print_result(&to_json(&queued, Some(method)), &queued.id)
}

/// Prints a call as one JSON object.
pub(super) async fn get(call: &Call, id: &str, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let calls = target.connect().await?.calls();
    let queued = match call.wait {
        Some(timeout) => calls.wait(id, timeout).await?,
        None => calls.get(id).await?,
    };
    let mut method = None;
    if names::is_grpc(&queued.service) && queued.response.as_ref().is_some_and(|response| response.status == 0) {
        let metadata = metadata(&call.headers, &queued.namespace)?;
        match describe_service(call, target.channel().await?, &queued.service, &metadata).await {
            Ok(service) => method = Some(find(&service, &queued.method)?),
            Err(failure) => eprintln!("weft: warning: the response is shown undecoded: {}", failure.message),
        }
    }
    output.document(to_json(&queued, method.as_ref()))
}

pub(super) async fn cancel(id: &str, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let cancelled = target.connect().await?.calls().cancel(id).await?;
    let sentence = format!("cancelled the call of {}/{}", cancelled.service, cancelled.method);
    output.print_result(&to_json(&cancelled, None), sentence)
}

pub(super) async fn list_failed(service: &str, target: &Target, output: &mut Output) -> Result<(), Failure> {
    for failed in target.connect().await?.calls().list_failed(service).await? {
        let mut object = to_json(&failed.call.unwrap_or_default(), None);
        object["principal"] = failed.principal.into();
        object["path"] = failed.path.into();
        object["idempotency_key"] = failed.idempotency_key.into();
        output.document(object)?;
    }
    Ok(())
}

pub(super) async fn redrive(ids: &[String], target: &Target, output: &mut Output) -> Result<(), Failure> {
    let calls = target.connect().await?.calls();
    for id in ids {
        let queued = calls.redrive(id).await?;
        output.print_result(&to_json(&queued, None), format!("queued {id} again"))?;
    }
    Ok(())
}

fn to_json(call: &QueuedCall, method: Option<&MethodDescriptor>) -> Value {
    let error = |error: &weft_proto::v1::Error| json!({"code": reason(error.code()), "message": error.message});
    json!({
        "id": call.id, "state": call.state().as_str_name().trim_start_matches("CALL_STATE_"),
        "service": call.service, "namespace": call.namespace, "method": call.method,
        "submitted_ms": call.submitted_ms, "ended_ms": call.ended_ms,
        "response": call.response.as_ref().map(|response| response_json(response, method)),
        "error": call.error.as_ref().map(error),
    })
}

/// The body is `json` if it is a message of `method`, `text` if it is UTF-8, and `base64` otherwise.
fn response_json(response: &CallResponse, method: Option<&MethodDescriptor>) -> Value {
    let mut object = json!({"status": response.status, "message": response.message, "headers": response.headers});
    let method = method.filter(|_| response.status == 0);
    let message = method.and_then(|method| DynamicMessage::decode(method.output(), response.body.clone()).ok());
    match (message.and_then(|message| serde_json::to_value(&message).ok()), std::str::from_utf8(&response.body)) {
        (Some(message), _) => object["json"] = message,
        (None, Ok(text)) => object["text"] = text.into(),
        (None, Err(_)) => object["base64"] = weft_cli_base::encode::encode(&response.body).into(),
    }
    object
}
