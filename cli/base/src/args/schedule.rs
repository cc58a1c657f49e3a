//! The commands of schedules and delayed events.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::parse_time;
use super::time::parse_date;

#[derive(Debug, Subcommand)]
pub enum Schedule {
    /// Create a schedule that publishes an event once or repeatedly.
    #[command(after_help = "Examples:
  weft schedule create nightly --topic reports --cron '0 2 * * *' --time-zone Europe/Zurich
  weft schedule create pulse --topic health --every 30s
  weft schedule create launch --topic news --at 2035-03-01T08:00:00Z --data go")]
    Create(Box<CreateSchedule>),
    /// List schedules.
    List,
    /// Show a schedule, how often it has fired and when it fires next.
    Describe {
        /// Schedule name.
        name: String,
    },
    /// Pause a schedule.
    Pause {
        /// Schedule name.
        name: String,
    },
    /// Resume a paused schedule. Runs missed while paused are skipped.
    Resume {
        /// Schedule name.
        name: String,
    },
    /// Delete a schedule. Its published events are kept.
    Delete {
        /// Schedule name.
        name: String,
    },
    /// Publish a schedule's event now, in addition to its scheduled runs.
    Fire {
        /// Schedule name.
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("when").required(true).args(["cron", "every", "at"]))]
pub struct CreateSchedule {
    /// Schedule name: 1 to 128 letters, digits, dots, underscores or hyphens, starting with a letter or digit.
    pub name: String,
    /// Topic to publish to.
    #[arg(long)]
    pub topic: String,
    /// Cron expression: minute, hour, day of month, month and day of week. With six fields, the first is seconds.
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// Time zone for --cron, such as Europe/Zurich. Default: UTC.
    #[arg(long, value_name = "NAME", requires = "cron")]
    pub time_zone: Option<String>,
    /// Fire at this interval, such as 30s. The minimum is the nodes' `events.schedule_interval_min` (default 10s).
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub every: Option<Duration>,
    /// Fire once at this time, such as 2035-03-01T08:00:00Z or 2035-03-01T10:00:00+02:00. A time in the past fires
    /// immediately.
    #[arg(long, value_name = "DATE", value_parser = parse_date)]
    pub at: Option<i64>,
    /// Event data. Default: empty.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub data: String,
    /// Key of the published events, which selects their partition. Default: none.
    #[arg(long)]
    pub key: Option<String>,
    /// Type of the published events, such as report.due. Default: none.
    #[arg(long = "type", value_name = "TYPE")]
    pub event_type: Option<String>,
    /// Event header. Repeatable. Set weft-reply-to=topic/NAMESPACE/TOPIC to publish replies to a topic.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub headers: Vec<String>,
    /// Which runs to publish late if an outage delayed them by more than 10 seconds: none, only the last, or the newest
    /// COUNT (up to 1,000).
    #[arg(long, value_name = "none|last|COUNT", default_value = "last")]
    pub catch_up: String,
}

#[derive(Debug, Subcommand)]
pub enum Event {
    /// List a topic's delayed events that are still waiting, by partition and ticket.
    List {
        /// Topic name.
        topic: String,
    },
    /// Cancel a delayed event by its event ID.
    ///
    /// Exits with status 1 if no event with this ID is waiting.
    #[command(after_help = "Example:\n  weft event cancel reminders cart-7")]
    Cancel {
        /// Topic name.
        topic: String,
        /// Event ID, from `weft publish --id`.
        id: String,
        /// The event's source attribute. Default: none.
        #[arg(long)]
        source: Option<String>,
    },
    /// Show or cancel a delayed event by its ticket.
    #[command(subcommand)]
    Ticket(TicketCommand),
}

#[derive(Debug, Subcommand)]
pub enum TicketCommand {
    /// Show whether a delayed event is waiting, delivered or cancelled.
    Show {
        /// Topic name.
        topic: String,
        /// The ticket, as PARTITION/TICKET from `weft publish --delay`.
        #[arg(value_parser = parse_ticket)]
        ticket: (u32, u64),
    },
    /// Cancel a delayed event that has not been delivered yet.
    Cancel {
        /// Topic name.
        topic: String,
        /// The ticket, as PARTITION/TICKET from `weft publish --delay`.
        #[arg(value_parser = parse_ticket)]
        ticket: (u32, u64),
    },
}

/// Rejects only an interval that would be sent as 0. The nodes enforce their own minimum.
fn parse_interval(text: &str) -> Result<Duration, String> {
    let error = || "the interval must be at least 10s, or the nodes' events.schedule_interval_min".to_owned();
    Some(parse_time(text)?).filter(|time| time.as_millis() > 0).ok_or_else(error)
}

fn parse_ticket(text: &str) -> Result<(u32, u64), String> {
    let parse = |(partition, ticket): (&str, &str)| Some((partition.parse().ok()?, ticket.parse().ok()?));
    text.split_once('/').and_then(parse).ok_or_else(|| "expected PARTITION/TICKET, such as 3/17".to_owned())
}
