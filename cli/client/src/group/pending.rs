//! `weft group pending`: the events that a group's consumers hold, or that await redelivery.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use weft_cli_base::args::{Pending as Command, PendingEvents};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_proto::v1::GroupMember;
use weft_sdk::{Client, ListPendingEventsRequest, PendingEvent};

/// The largest page that a node returns.
const PAGE_EVENTS: u32 = 500;
/// The number of events in one request to retry, park or skip.
const REQUEST_EVENTS_MAX: usize = 1_000;

/// A partition, and its first and last offset.
type EventRange = (u32, u64, u64);

#[derive(Clone, Copy)]
enum Action {
    Retry,
    Park,
    Skip,
}

/// The pending events of the partitions whose owners responded.
#[derive(Default)]
struct Listing {
    events: Vec<PendingEvent>,
    unavailable_partitions: BTreeSet<u32>,
}

impl Listing {
    async fn fetch(client: &Client, topic: &str, group: &str, failed_only: bool) -> Result<Listing, Failure> {
        let mut request = ListPendingEventsRequest {
            topic: topic.to_owned(),
            group: group.to_owned(),
            failed_only,
            page_size: PAGE_EVENTS,
            ..ListPendingEventsRequest::default()
        };
        let mut listing = Listing::default();
        loop {
            let page = client.groups().pending(request.clone()).await?;
            listing.events.extend(page.events);
            listing.unavailable_partitions.extend(page.unavailable_partitions);
            if page.next_page_token.is_empty() {
                return Ok(listing);
            }
            request.page_token = page.next_page_token;
        }
    }

    fn check_complete(&self) -> Result<(), Failure> {
        if self.unavailable_partitions.is_empty() {
            return Ok(());
        }
        let partitions: Vec<String> = self.unavailable_partitions.iter().map(u32::to_string).collect();
        Err(Failure::failed(format!(
            "the events of these partitions are missing, because their owners did not respond: {}; try again",
            partitions.join(", ")
        )))
    }

    /// Returns one range for each event that the arguments select.
    fn select(&self, which: &PendingEvents) -> Result<Vec<EventRange>, Failure> {
        for &range in &which.events {
            if self.events.iter().any(|event| is_within(event, range)) {
                continue;
            }
            let (partition, first, last) = range;
            if self.unavailable_partitions.contains(&partition) {
                self.check_complete()?;
            }
            let offsets = if first == last { first.to_string() } else { format!("{first}-{last}") };
            let PendingEvents { topic, group, .. } = which;
            return Err(Failure::invalid(format!(
                "{partition}/{offsets} is neither running nor retrying; see `weft group pending list {topic} {group}`"
            )));
        }

        let selected = self.events.iter().filter(|event| is_selected(event, which));
        Ok(selected.map(|event| (event.partition, event.offset, event.offset)).collect())
    }
}

fn is_within(event: &PendingEvent, (partition, first, last): EventRange) -> bool {
    event.partition == partition && (first..=last).contains(&event.offset)
}

fn is_selected(event: &PendingEvent, which: &PendingEvents) -> bool {
    let is_named = which.all_failed || which.events.iter().any(|range| is_within(event, *range));
    is_named && which.reason.as_ref().is_none_or(|part| event.last_error.contains(part))
}

pub(super) async fn run(command: Command, client: &Client, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::List { topic, group, failed } => {
            let listing = Listing::fetch(client, &topic, &group, failed).await?;
            list(&listing, failed, output)?;
            output.flush()?;
            listing.check_complete()
        }
        Command::Retry(which) => settle(client, Action::Retry, &which, output).await,
        Command::Park(which) => settle(client, Action::Park, &which, output).await,
        Command::Skip(which) => settle(client, Action::Skip, &which, output).await,
    }
}

async fn settle(client: &Client, action: Action, which: &PendingEvents, output: &mut Output) -> Result<(), Failure> {
    let PendingEvents { topic, group, .. } = which;
    let listing = Listing::fetch(client, topic, group, which.all_failed).await?;
    let groups = client.groups();
    let mut count = 0;
    for ranges in listing.select(which)?.chunks(REQUEST_EVENTS_MAX) {
        count += match action {
            Action::Retry => groups.retry_now(topic, group, ranges).await?,
            Action::Park => groups.park(topic, group, ranges).await?,
            Action::Skip => groups.skip(topic, group, ranges).await?,
        };
    }

    let (object, verb) = match action {
        Action::Retry => (json!({"retried": count}), "ended the backoff of"),
        Action::Park => (json!({"parked": count}), "parked"),
        Action::Skip => (json!({"skipped": count}), "skipped"),
    };
    output.print_result(&object, format_args!("{verb} {} for group {group}", plural(count, "event")))?;
    output.flush()?;
    if which.all_failed { listing.check_complete() } else { Ok(()) }
}

fn list(listing: &Listing, failed_only: bool, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(listing.events.iter().map(event_json)));
    }
    if !listing.events.is_empty() {
        let columns = ["event", "key", "state", "consumer", "attempts", "next attempt", "last error"];
        return output.table(&columns, listing.events.iter().map(event_row).collect());
    }
    listing.check_complete()?;
    output.line(if failed_only { "no failed events" } else { "no running or retrying events" })
}

fn state(event: &PendingEvent) -> &'static str {
    if event.running { "running" } else { "retrying" }
}

fn event_row(event: &PendingEvent) -> Vec<String> {
    vec![
        format!("{}/{}", event.partition, event.offset),
        encode::show(&event.key),
        state(event).to_owned(),
        event.holder.as_ref().map_or("-", consumer_label).to_owned(),
        event.attempts.to_string(),
        if event.next_attempt_ms == 0 { "-".to_owned() } else { format_time(event.next_attempt_ms) },
        event.last_error.clone(),
    ]
}

/// Returns the most specific text that identifies a consumer. A handler has only its node.
fn consumer_label(member: &GroupMember) -> &str {
    [&member.name, &member.address].into_iter().find(|text| !text.is_empty()).unwrap_or(&member.node)
}

fn event_json(event: &PendingEvent) -> Value {
    let mut object = Map::new();
    object.insert("partition".into(), event.partition.into());
    object.insert("offset".into(), event.offset.into());
    encode::put(&mut object, "key", &event.key);
    object.insert("state".into(), state(event).into());
    object.insert("holder".into(), event.holder.as_ref().map(super::member_json).into());
    object.insert("attempts".into(), event.attempts.into());
    object.insert("next_attempt_ms".into(), (event.next_attempt_ms != 0).then_some(event.next_attempt_ms).into());
    object.insert("last_error".into(), event.last_error.clone().into());
    object.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_only_listed_events() {
        let event = |offset, error: &str| PendingEvent { offset, last_error: error.into(), ..PendingEvent::default() };
        let listing =
            Listing { events: vec![event(3, "timeout"), event(7, "no card")], unavailable_partitions: [1].into() };
        let select = |events: &[EventRange], reason: Option<&str>| {
            let which = PendingEvents {
                topic: "orders".into(),
                group: "billing".into(),
                events: events.to_vec(),
                all_failed: events.is_empty(),
                reason: reason.map(str::to_owned),
            };
            listing.select(&which).ok()
        };
        assert_eq!(select(&[(0, 0, 100)], None), Some(vec![(0, 3, 3), (0, 7, 7)]));
        assert_eq!(select(&[], Some("card")), Some(vec![(0, 7, 7)]));
        assert_eq!(select(&[(0, 3, 3), (0, 4, 6)], None), None);
        assert_eq!(select(&[(1, 3, 3)], None), None);
    }
}
