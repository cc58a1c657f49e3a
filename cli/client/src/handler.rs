//! `weft handler`.

use serde_json::{Value, json};
use weft_batch::handler_name;
use weft_cli_base::args::Handler as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::handlers::{Binding, Handler, HandlerState};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    match command {
        Command::Bind(bind) => {
            crate::filter::warn(&crate::filter::warnings(&bind.filter), output);
            let binding = Binding { start: bind.from, filter: bind.filter, structured: bind.structured };
            let handler = client.handlers().bind(&bind.topic, &bind.group, &bind.handler, binding).await?;
            let topic = &bind.topic;
            let group = &bind.group;
            let sentence = format_args!("pushing events of topic {topic} for group {group} to {}", bind.handler);
            output.print_result(&handler_json(&handler), sentence)
        }
        Command::Unbind { topic, group } => {
            client.handlers().unbind(&topic, &group).await?;
            let object = json!({"unbound": group, "topic": topic});
            output.print_result(&object, format_args!("stopped pushing events of topic {topic} for group {group}"))
        }
        Command::List { topic } => list(&client.handlers().list(topic.as_deref()).await?, output),
    }
}

fn state(handler: &Handler) -> &'static str {
    match handler.state() {
        HandlerState::Unspecified => "unknown",
        HandlerState::Ready => "ready",
        HandlerState::Waiting => "waiting",
        HandlerState::Failing => "failing",
    }
}

fn handler_json(handler: &Handler) -> Value {
    json!({
        "topic": handler.topic, "group": handler.group, "service": handler.service, "method": handler.method,
        "structured": handler.structured, "state": state(handler), "problem": handler.problem, "since_ms": handler.since_ms,
    })
}

fn list(handlers: &[Handler], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(handlers.iter().map(handler_json)));
    }
    let row = |handler: &Handler| {
        let named = handler_name(&handler.service, &handler.method);
        vec![handler.topic.clone(), handler.group.clone(), named, state(handler).to_owned(), handler.problem.clone()]
    };
    output.table(&["topic", "group", "handler", "state", "problem"], handlers.iter().map(row).collect())
}
