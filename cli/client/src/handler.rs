//! `weft handler`.

use std::path::Path;

use serde_json::{Value, json};
use weft_batch::handler_name;
use weft_cli_base::args::Handler as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::input::read_text;
use weft_cli_base::output::{Output, plural};
use weft_cli_base::server::Target;
use weft_sdk::Group;
use weft_sdk::handlers::{Binding, Handler, HandlerState};

use crate::{discards, exposures};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    match command {
        Command::Bind(bind) => {
            let secrets = bind.secret_file.as_deref().map(read_secrets).transpose()?.unwrap_or_default();
            if !bind.yes {
                let mut effects =
                    exposures::of_handlers(&client, &bind.topic, Some(&bind.group), Some(&bind.handler)).await?;
                effects.extend(discards::of_filter(&client, &bind.topic, &bind.group, &bind.filter).await?);
                discards::confirm(&effects, output).await?;
            }
            let binding = Binding { start: bind.from, filter: bind.filter, structured: bind.structured };
            let handler = client
                .handlers()
                .skip_handshake(bind.skip_handshake)
                .bind_signed(&bind.topic, &bind.group, &bind.handler, binding, secrets)
                .await?;
            let topic = &bind.topic;
            let group = &bind.group;
            let signing = match handler.secret_count {
                0 => String::new(),
                count => format!(", signed with {}", plural(count, "secret")),
            };
            let sentence =
                format_args!("pushing events of topic {topic} for group {group} to {}{signing}", bind.handler);
            output.print_result(&handler_json(&handler), sentence)
        }
        Command::Unbind { topic, group, yes } => {
            if !yes {
                discards::confirm(&exposures::of_handlers(&client, &topic, Some(&group), None).await?, output).await?;
            }
            client.handlers().unbind(&topic, &group).await?;
            let object = json!({"unbound": group, "topic": topic});
            output.print_result(&object, format_args!("stopped pushing events of topic {topic} for group {group}"))
        }
        Command::List { topic } => {
            let handlers = client.handlers().list(topic.as_deref()).await?;
            list(&handlers, &client.groups().list(topic.as_deref()).await?, output)
        }
    }
}

fn read_secrets(file: &Path) -> Result<Vec<String>, Failure> {
    if file.to_string_lossy().starts_with("whsec_") && !file.exists() {
        return Err(Failure::invalid("--secret-file: this is a secret; pass the name of a file that contains it"));
    }
    let secrets: Vec<String> = read_text(file)?.split_whitespace().map(str::to_owned).collect();
    if secrets.is_empty() {
        return Err(Failure::invalid(format!("{}: the file is empty; write one secret per line", file.display())));
    }
    Ok(secrets)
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
        "structured": handler.structured, "skip_handshake": handler.skip_handshake,
        "state": state(handler), "problem": handler.problem, "since_ms": handler.since_ms,
        "secret_count": handler.secret_count,
    })
}

fn list(handlers: &[Handler], groups: &[Group], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(handlers.iter().map(handler_json)));
    }
    let row = |handler: &Handler| {
        let Handler { topic, group, service, method, problem, .. } = handler.clone();
        let known = groups.iter().find(|it| it.topic == topic && it.name == group).cloned().unwrap_or_default();
        let state = if known.settings.is_some_and(|settings| settings.paused()) { "paused" } else { state(handler) };
        vec![topic, group, handler_name(&service, &method), state.to_owned(), known.owner, problem]
    };
    output.table(&["topic", "group", "handler", "state", "group owner", "problem"], handlers.iter().map(row).collect())
}
