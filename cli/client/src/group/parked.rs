//! `weft group parked`: the events that a group has dead-lettered.

use serde_json::{Map, Value, json};
use weft_cli_base::args::{Parked as Command, ParkedEvents};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, plural};
use weft_sdk::{Client, Parked, ParkedEvent};

pub(super) async fn run(command: Command, client: &Client, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::List { topic, group, filter } => {
            list(&matching(client, &topic, &group, filter.as_deref()).await?.events, output)
        }
        Command::Show(which) => chosen(client, &which).await?.events.iter().try_for_each(|event| show(event, output)),
        Command::Retry(which) => {
            let parked = chosen(client, &which).await?;
            let count = parked.events.len();
            let dead_letters = parked.dead_letter_topic.clone();
            let left = parked.retry().await?.len();
            let count = count - left;
            let text = format!("redelivering {} to group {}", plural(count, "event"), which.group);
            output.print_result(&json!({"retried": count}), text)?;
            if left == 0 {
                return Ok(());
            }
            output.flush()?;
            Err(Failure::failed(format!(
                "cannot retry {} no longer stored in topic {}: delivery from {dead_letters} needs a \
                 copy of at most 3 MiB; the copies remain listed",
                plural(left, "event"),
                which.topic
            )))
        }
        Command::Drop(which) => {
            let parked = chosen(client, &which).await?;
            let count = parked.events.len();
            let dead_letters = parked.dead_letter_topic.clone();
            parked.discard().await?;
            let text =
                format!("removed {} from the parked list; topic {dead_letters} is unchanged", plural(count, "event"));
            output.print_result(&json!({"dropped": count}), text)
        }
    }
}

async fn matching(client: &Client, topic: &str, group: &str, filter: Option<&str>) -> Result<Parked, Failure> {
    let filter = filter.unwrap_or_default();
    // Validate the filter here, because no node sees it while the group has no parked events.
    crate::filter::check(filter)?;
    Ok(client.groups().parked(topic, group, filter).await?)
}

/// Returns the parked events that the arguments select.
async fn chosen(client: &Client, which: &ParkedEvents) -> Result<Parked, Failure> {
    let filter = match (&which.filter, &which.events[..]) {
        (None, [(_, first, last)]) if first == last && !which.all => {
            Some(format!("header.{} = {first}", weft_batch::parked::OFFSET))
        }
        (filter, _) => filter.clone(),
    };
    let mut parked = matching(client, &which.topic, &which.group, filter.as_deref()).await?;
    let within = |event: &ParkedEvent, (partition, first, last): (u32, u64, u64)| {
        event.partition == partition && (first..=last).contains(&event.offset)
    };
    for &(partition, first, last) in &which.events {
        if !parked.events.iter().any(|event| within(event, (partition, first, last))) {
            let range = if first == last { first.to_string() } else { format!("{first}-{last}") };
            let group = &which.group;
            let topic = &which.topic;
            let message = format!("{partition}/{range} is not parked; see `weft group parked list {topic} {group}`");
            return Err(Failure::invalid(message));
        }
    }
    let named = |event: &ParkedEvent| which.all || which.events.iter().any(|range| within(event, *range));
    let has_reason = |event: &ParkedEvent| which.reason.as_ref().is_none_or(|part| event.reason.contains(part));
    parked.events.retain(|event| named(event) && has_reason(event));
    Ok(parked)
}

fn object(parked: &ParkedEvent) -> Map<String, Value> {
    let mut object = Map::new();
    object.insert("partition".into(), parked.partition.into());
    object.insert("offset".into(), parked.offset.into());
    encode::put(&mut object, "key", &parked.event.key);
    object.insert("failures".into(), parked.failures.into());
    object.insert("reason".into(), parked.reason.clone().into());
    object.insert("parked_ms".into(), parked.parked_ms.into());
    object
}

fn list(events: &[ParkedEvent], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(events.iter().map(object)));
    }
    if events.is_empty() {
        return output.line("no parked events");
    }
    let row = |event: &ParkedEvent| {
        let parked = std::time::UNIX_EPOCH + std::time::Duration::from_millis(event.parked_ms);
        vec![
            format!("{}/{}", event.partition, event.offset),
            encode::show(&event.event.key).to_string(),
            event.failures.to_string(),
            humantime::format_rfc3339_seconds(parked).to_string(),
            event.reason.clone(),
        ]
    };
    output.table(&["event", "key", "failures", "parked at", "reason"], events.iter().map(row).collect())
}

fn show(parked: &ParkedEvent, output: &mut Output) -> Result<(), Failure> {
    let mut object = object(parked);
    if output.json {
        let headers = parked.event.headers.iter().map(|(name, value)| (name.clone(), Value::from(value.clone())));
        object.insert("headers".into(), Value::Object(headers.collect()));
        encode::put(&mut object, "data", &parked.event.data);
        return output.line(Value::Object(object));
    }
    let ParkedEvent { partition, offset, .. } = parked;
    output.line(format_args!("{partition}/{offset}\t{}", encode::show(&parked.event.key)))?;
    for (name, value) in &parked.event.headers {
        output.line(format_args!("{name}: {value}"))?;
    }
    output.line(format_args!("\n{}\n", encode::show(&parked.event.data)))
}
