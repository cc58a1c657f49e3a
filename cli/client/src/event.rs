//! `weft event`.

use serde_json::{Value, json};
use weft_cli_base::args::{Event as Command, TicketCommand};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time};
use weft_cli_base::server::Target;
use weft_sdk::{Ticket, TicketState};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let Command::Ticket(command) = command;
    let client = target.connect().await?;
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
