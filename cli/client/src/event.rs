//! `weft event`.

use serde_json::{Map, Value, json};
use weft_cli_base::args::{Event as Command, TicketCommand};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural, report_error};
use weft_cli_base::server::Target;
use weft_sdk::{Client, DelayedEvent, Ticket, TicketState};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    match command {
        Command::List { topic } => list(&client, &topic, output).await,
        Command::Cancel { topic, id, source } => {
            if !client.schedules().cancel_id(&topic, &source.unwrap_or_default(), &id).await? {
                return Err(Failure::failed(format!(
                    "topic {topic} has no waiting event with the ID {id:?}; see `weft event list {topic}`"
                )));
            }
            output.print_result(&json!({"state": "cancelled"}), "cancelled")
        }
        Command::Ticket(command) => ticket(&client, command, output).await,
    }
}

/// Prints each page as it arrives, because a topic can have millions of delayed events. Fails at the end if some are lost.
async fn list(client: &Client, topic: &str, output: &mut Output) -> Result<(), Failure> {
    let mut page_token = String::new();
    let mut losses = 0_u64;
    loop {
        let page = match client.schedules().delayed(topic, &page_token).await {
            Ok(page) => page,
            Err(error) => {
                let Some(lost) = error.lost_events() else { return Err(error.into()) };
                output.flush()?;
                report_error(error.to_string());
                losses += 1;
                page_token.clone_from(&lost.next_page_token);
                continue;
            }
        };
        if output.json {
            page.events.iter().try_for_each(|event| output.line(event_json(event)))?;
        } else if !page.events.is_empty() {
            output.table(&["ticket", "due", "id", "key", "type"], page.events.iter().map(event_row).collect())?;
        } else if page_token.is_empty() {
            output.line(format_args!("topic {topic} has no delayed events"))?;
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    if losses > 0 {
        let message =
            format!("the list of topic {topic} lacks {}; see `weft cluster status`", plural(losses, "lost range"));
        let mut failure = Failure::failed(message);
        failure.code = "CORRUPT".into();
        return Err(failure);
    }
    Ok(())
}

fn event_row(event: &DelayedEvent) -> Vec<String> {
    vec![
        format!("{}/{}", event.partition, event.ticket),
        format_time(event.deliver_at_ms),
        event.id.clone(),
        encode::show(&event.key),
        event.r#type.clone(),
    ]
}

fn event_json(event: &DelayedEvent) -> Value {
    let DelayedEvent { partition, ticket, deliver_at_ms, key, id, source, r#type } = event;
    let mut object = Map::new();
    object.insert("partition".into(), json!(partition));
    object.insert("ticket".into(), json!(ticket));
    object.insert("deliver_at_ms".into(), json!(deliver_at_ms));
    encode::put(&mut object, "key", key);
    for (name, value) in [("id", id), ("source", source), ("type", r#type)] {
        object.insert(name.into(), json!(value));
    }
    object.into()
}

async fn ticket(client: &Client, command: TicketCommand, output: &mut Output) -> Result<(), Failure> {
    let ticket = match &command {
        TicketCommand::Show { topic, ticket } => client.schedules().ticket(topic, ticket.0, ticket.1).await?,
        TicketCommand::Cancel { topic, ticket } => client.schedules().cancel(topic, ticket.0, ticket.1).await?,
    };
    let Ticket { deliver_at_ms, offset, .. } = ticket;
    match ticket.state() {
        TicketState::Waiting => {
            let object = json!({"state": "waiting", "deliver_at_ms": deliver_at_ms});
            output.print_result(&object, format_args!("waiting, to be delivered at {}", format_time(deliver_at_ms)))
        }
        TicketState::Cancelled => output.print_result(&json!({"state": "cancelled"}), "cancelled"),
        TicketState::Delivered => {
            let text = format!("delivered at offset {}", offset.unwrap_or_default());
            output.print_result(&json!({"state": "delivered", "offset": offset}), text)?;
            // A cancellation that came too late must fail.
            match command {
                TicketCommand::Cancel { .. } => {
                    Err(Failure::failed("the event was already delivered and cannot be cancelled"))
                }
                TicketCommand::Show { .. } => Ok(()),
            }
        }
        TicketState::Unspecified => output.line(Value::Null),
    }
}
