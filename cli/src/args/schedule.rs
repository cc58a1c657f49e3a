//! The commands of schedules and delayed events.

use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};

use super::parse_time;

#[derive(Debug, Subcommand)]
pub(crate) enum Schedule {
    /// Create a schedule.
    #[command(after_help = "Examples:
  weft schedule create nightly --topic reports --cron '0 2 * * *' --time-zone Europe/Zurich --data '{\"kind\": \"full\"}'
  weft schedule create pulse --topic health --every 30s
  weft schedule create launch --topic news --at 2035-03-01T08:00:00Z --data go")]
    Create(Box<CreateSchedule>),
    /// List all schedules.
    List,
    /// Show a schedule, how often it has fired, and when it does next.
    Describe {
        /// The schedule.
        name: String,
    },
    /// Stop a schedule for a while.
    Pause {
        /// The schedule.
        name: String,
    },
    /// Have a paused schedule go on. What would have fired meanwhile does not.
    Resume {
        /// The schedule.
        name: String,
    },
    /// Delete a schedule. What it has published stays.
    Delete {
        /// The schedule.
        name: String,
    },
    /// Publish a schedule's event now, beside its ticks.
    Fire {
        /// The schedule.
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("when").required(true).args(["cron", "every", "at"]))]
pub(crate) struct CreateSchedule {
    /// 1 to 128 characters of a-z A-Z 0-9 . _ - ; the first is a letter or digit.
    pub(crate) name: String,
    /// Where its events go.
    #[arg(long)]
    pub(crate) topic: String,
    /// Minute, hour, day of the month, month and day of the week; with seconds before them if there are six.
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) cron: Option<String>,
    /// Whose clocks --cron goes by, as Europe/Zurich. Default: UTC.
    #[arg(long, value_name = "NAME", requires = "cron")]
    pub(crate) time_zone: Option<String>,
    /// Fire at this interval.
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub(crate) every: Option<Duration>,
    /// Fire once, as 2035-03-01T08:00:00Z; at once if that is past.
    #[arg(long, value_name = "DATE", value_parser = parse_date)]
    pub(crate) at: Option<i64>,
    /// The event's data.
    #[arg(long, default_value = "")]
    pub(crate) data: String,
    /// The event's key.
    #[arg(long)]
    pub(crate) key: Option<String>,
    /// The event's type.
    #[arg(long = "type", value_name = "TYPE")]
    pub(crate) event_type: Option<String>,
    /// A header of the event; with weft-reply-to=topic/NAMESPACE/TOPIC, replies are published there.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub(crate) headers: Vec<String>,
    /// What to do about ticks that nobody could publish for more than 10 s: none, last, or the newest COUNT, at most 1,000.
    #[arg(long, value_name = "none|last|COUNT", default_value = "last")]
    pub(crate) catch_up: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Event {
    /// Look at a delayed event, or cancel it.
    #[command(subcommand)]
    Ticket(TicketCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum TicketCommand {
    /// Show what has become of a delayed event.
    Show {
        /// The topic.
        topic: String,
        /// PARTITION/TICKET, as `weft publish --delay` tells it.
        #[arg(value_parser = parse_ticket)]
        ticket: (u32, u64),
    },
    /// Cancel a delayed event, unless it has been delivered.
    Cancel {
        /// The topic.
        topic: String,
        /// PARTITION/TICKET, as `weft publish --delay` tells it.
        #[arg(value_parser = parse_ticket)]
        ticket: (u32, u64),
    },
}

/// Milliseconds since 1970 of a date in UTC.
pub(super) fn parse_date(text: &str) -> Result<i64, String> {
    let date = humantime::parse_rfc3339_weak(text);
    let date = date.map_err(|_| "write a date in UTC, as 2035-03-01T08:00:00Z".to_owned())?;
    let since = date.duration_since(UNIX_EPOCH).map_err(|_| "that is before 1970".to_owned())?;
    i64::try_from(since.as_millis()).map_err(|_| "that is too far ahead".to_owned())
}

/// The nodes know their limit, and name it for all but an interval that comes to them as 0.
fn parse_interval(text: &str) -> Result<Duration, String> {
    let refusal = || "write at least 10s, or what the nodes have as events.schedule_interval_min".to_owned();
    Some(parse_time(text)?).filter(|time| time.as_millis() > 0).ok_or_else(refusal)
}

fn parse_ticket(text: &str) -> Result<(u32, u64), String> {
    let parse = |(partition, ticket): (&str, &str)| Some((partition.parse().ok()?, ticket.parse().ok()?));
    text.split_once('/').and_then(parse).ok_or_else(|| "write PARTITION/TICKET, for example 3/17".to_owned())
}
