//! `weft request`.

use serde_json::{Map, Value};
use weft_cli_base::args::{Request, RequestAck};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::Ack;

pub async fn run(request: Request, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let event = weft_sdk::event(request.key.unwrap_or_default(), request.data);
    let ack = match request.ack {
        RequestAck::Accepted => Ack::Accepted,
        RequestAck::Committed => Ack::Committed,
    };
    for reply in client.request_with(&request.topic, event, request.timeout, request.replies, ack).await? {
        if !output.json {
            output.line(encode::show(&reply.data))?;
            continue;
        }
        let mut object = Map::new();
        encode::put(&mut object, "key", &reply.key);
        if !reply.headers.is_empty() {
            let headers = reply.headers.iter().map(|(name, value)| (name.clone(), Value::from(value.clone())));
            object.insert("headers".into(), Value::Object(headers.collect()));
        }
        encode::put(&mut object, "data", &reply.data);
        output.line(Value::Object(object))?;
    }
    Ok(())
}
