//! `weft subscribe`.

use std::io::IsTerminal;
use std::pin::pin;

use serde_json::{Map, Value};
use weft_cli_base::args::Subscribe;
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{IDLE_FLUSH_DELAY, Output, wants_json};
use weft_cli_base::server::Target;
use weft_cli_base::template::Template;
use weft_sdk::{Client, Consumer, ErrorCode, Event, Observer, StartAt};

use super::offsets;
use super::owners::OwnerMonitor;

/// Maximum events in flight for a consumer group. `--count` lowers it, so that no more are delivered than are printed.
const CREDIT: u64 = 4_096;
/// The most printed events that wait for their ack. They are printed again if the command is killed.
const UNACKED_MAX: usize = 64;

/// The output format of an event.
pub(super) enum EventFormat {
    /// Partition, offset, key and data. With `--json`, all fields.
    Full,
    /// Only the data.
    Raw,
    Template(Template),
}

/// An event to print, with its position.
pub(super) struct EventLine<'a> {
    pub(super) partition: u32,
    pub(super) offset: u64,
    /// `None` for a key lookup, which does not report it.
    pub(super) epoch: Option<u64>,
    pub(super) attempt: Option<u32>,
    pub(super) event: &'a Event,
}

pub async fn run(subscribe: Subscribe, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = target.connect().await?;
    let mut owners = OwnerMonitor::new(&client, &subscribe.topic, subscribe.partition, subscribe.until_end);
    let mut subscriber = client.subscriber(&subscribe.topic);
    if let Some(start) = owners.wait(start(&client, &subscribe)).await?? {
        subscriber = subscriber.start(start);
    }
    if let Some(partition) = subscribe.partition {
        subscriber = subscriber.partition(partition);
    }
    if let Some(name) = &subscribe.name {
        subscriber = subscriber.name(name);
    }
    if !subscribe.filter.is_empty() {
        subscriber = subscriber.filter(&subscribe.filter);
    }
    if subscribe.watch {
        subscriber = subscriber.watch();
    }
    if subscribe.until_end {
        subscriber = subscriber.until_end();
    }
    let form = match (&subscribe.format, subscribe.raw) {
        (Some(template), _) => EventFormat::Template(template.clone()),
        (None, true) => EventFormat::Raw,
        (None, false) => EventFormat::Full,
    };
    let count = subscribe.count.unwrap_or(u64::MAX);
    if count == 0 {
        return Ok(());
    }
    let is_interactive = std::io::stderr().is_terminal() && !wants_json() && !subscribe.until_end;
    let announce_wait = || {
        if is_interactive {
            eprintln!("weft: waiting for events on {}; press Ctrl-C to stop", subscribe.topic);
        }
    };
    match &subscribe.group {
        None => {
            let observer = owners.wait(Box::pin(subscriber.observe())).await??;
            announce_wait();
            observe(observer, &mut owners, count, &form, output).await
        }
        Some(group) => {
            let is_new = is_interactive
                && client
                    .groups()
                    .list(Some(&subscribe.topic))
                    .await
                    .is_ok_and(|all| all.iter().all(|it| it.name != *group));
            let consumer = owners.wait(Box::pin(subscriber.credit(CREDIT.min(count)).group(group))).await??;
            if !output.json {
                consumer.warnings().iter().for_each(|warning| eprintln!("weft: warning: {warning}"));
            }
            if is_new {
                eprintln!(
                    "weft: created the consumer group {group}, which keeps its position after this command exits"
                );
            }
            announce_wait();
            consume(consumer, &mut owners, count, (&form, subscribe.publish_to.as_deref()), output).await
        }
    }
}

async fn start(client: &Client, subscribe: &Subscribe) -> Result<Option<StartAt>, Failure> {
    let Subscribe { topic, partition, .. } = subscribe;
    match subscribe.from {
        Some(StartAt::Offset(offset)) if subscribe.kafka_offset => {
            Ok(Some(StartAt::Offset(offsets::from_kafka(client, topic, *partition, offset).await?)))
        }
        Some(StartAt::Offset(offset)) if subscribe.group.is_none() => {
            offsets::check(client, topic, *partition, offset).await?;
            Ok(subscribe.from)
        }
        from => {
            let since = subscribe.since.map(|since| StartAt::Time(since.ms()));
            Ok(from.or(subscribe.last.map(StartAt::Last)).or(since))
        }
    }
}

async fn observe(
    mut observer: Observer,
    owners: &mut OwnerMonitor,
    count: u64,
    form: &EventFormat,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut stop = pin!(stop_requested());
    let mut printed = 0;
    let mut skipped = 0;
    while printed < count {
        let observed = tokio::select! {
            biased;
            () = &mut stop => break,
            observed = owners.wait(observer.next()) => observed??,
            () = tokio::time::sleep(IDLE_FLUSH_DELAY), if output.is_dirty() => { output.flush()?; continue; }
        };
        if observer.skipped() > skipped {
            eprintln!("weft: skipped stored records that are not valid events: {}", observer.skipped() - skipped);
            skipped = observer.skipped();
        }
        let Some(observed) = observed else { break };
        let event = observed.event()?;
        let partition = observed.partition;
        let offset = observed.offset;
        let epoch = observed.epoch;
        print(&EventLine { partition, offset, epoch: Some(epoch), attempt: None, event: &event }, form, output)?;
        printed += 1;
    }
    Ok(())
}

/// Resolves on Ctrl-C or when stdout is closed.
async fn stop_requested() {
    tokio::select! { _ = tokio::signal::ctrl_c() => {}, () = Output::stdout_closed() => {} }
}

/// Prints a group's events, and acks each one only after it has been flushed to stdout.
async fn consume(
    mut consumer: Consumer,
    owners: &mut OwnerMonitor,
    count: u64,
    (form, copy_topic): (&EventFormat, Option<&str>),
    output: &mut Output,
) -> Result<(), Failure> {
    let mut stop = pin!(stop_requested());
    let mut printed = 0;
    // Events that are printed but not yet flushed, and therefore not yet acked.
    let mut handled = Vec::new();
    while printed < count {
        let delivery = tokio::select! {
            biased;
            () = &mut stop => break,
            delivery = owners.wait(consumer.next()) => delivery??,
            // The next event of a key comes only after this ack.
            () = std::future::ready(()), if !handled.is_empty() => { ack(&mut handled, output).await?; continue; }
        };
        let partition = delivery.partition;
        let offset = delivery.offset;
        let epoch = delivery.epoch;
        let attempt = Some(delivery.attempt);
        print(&EventLine { partition, offset, epoch: Some(epoch), attempt, event: &delivery.event }, form, output)?;
        handled.push((delivery.handle, copy_topic.map(|topic| weft_sdk::output(topic, delivery.event))));
        if handled.len() >= UNACKED_MAX {
            ack(&mut handled, output).await?;
        }
        printed += 1;
    }
    ack(&mut handled, output).await?;
    Ok(consumer.close().await?)
}

/// Acks printed events. Waits for the acks that publish a copy, so that a rejected copy ends the command.
async fn ack(
    handled: &mut Vec<(weft_sdk::Handle, Option<weft_sdk::Output>)>,
    output: &mut Output,
) -> Result<(), Failure> {
    output.flush()?;
    let mut copies = Vec::new();
    for (handle, copy) in handled.drain(..) {
        match copy {
            Some(copy) => copies.push(async move { handle.ack_and_publish_confirmed([copy]).await }),
            None => handle.ack(),
        }
    }
    // After these errors, the event is either copied or redelivered.
    let harmless = [ErrorCode::StaleEpoch, ErrorCode::FailedPrecondition, ErrorCode::OutcomeUnknown];
    let mut errors = futures::future::join_all(copies).await.into_iter().filter_map(Result::err);
    errors.find(|error| !harmless.contains(&error.code())).map_or(Ok(()), |error| Err(error.into()))
}

/// Returns the event's data if it can be embedded verbatim in a JSON line and read back unchanged. A JSON string
/// cannot, because a string in `data` is read back as plain text.
fn json_data(event: &Event) -> Option<&str> {
    let text = std::str::from_utf8(&event.data).ok().filter(|_| event.datacontenttype == "application/json")?;
    let is_embeddable = text.trim() == text && !text.starts_with('"') && !text.contains(['\n', '\r']);
    (is_embeddable && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()).then_some(text)
}

fn raw_header_json(header: &weft_sdk::RawHeader) -> Value {
    let mut object = Map::new();
    object.insert("name".into(), header.name.clone().into());
    match &header.value {
        Some(value) => encode::put(&mut object, "value", value),
        None => _ = object.insert("value".into(), Value::Null),
    }
    Value::Object(object)
}

pub(super) fn print(line: &EventLine<'_>, form: &EventFormat, output: &mut Output) -> Result<(), Failure> {
    let EventLine { partition, offset, epoch, attempt, event } = line;
    match form {
        EventFormat::Raw => return output.bytes(&event.data),
        EventFormat::Template(template) => {
            return output.bytes(&template.render(*partition, *offset, epoch.unwrap_or_default(), event));
        }
        EventFormat::Full => {}
    }
    if !output.json {
        let key = encode::show(&event.key);
        let data = encode::show(&event.data);
        return output.line(format_args!("{partition}/{offset}\t{key}\t{data}"));
    }
    let mut object = Map::new();
    object.insert("partition".into(), (*partition).into());
    object.insert("offset".into(), (*offset).into());
    if let Some(epoch) = epoch {
        object.insert("epoch".into(), (*epoch).into());
    }
    if let Some(attempt) = attempt {
        object.insert("attempt".into(), (*attempt).into());
    }
    encode::put(&mut object, "key", &event.key);
    for (name, value) in [
        ("id", &event.id),
        ("source", &event.source),
        ("type", &event.r#type),
        ("subject", &event.subject),
        ("datacontenttype", &event.datacontenttype),
    ] {
        if !value.is_empty() {
            object.insert(name.into(), value.clone().into());
        }
    }
    object.insert("time_ms".into(), event.time_ms.into());
    if !event.headers.is_empty() {
        let headers = event.headers.iter().map(|(name, value)| (name.clone(), Value::from(value.clone())));
        object.insert("headers".into(), Value::Object(headers.collect()));
    }
    for (name, is_set) in [("empty_key", event.empty_key), ("null_data", event.null_data)] {
        if is_set {
            object.insert(name.into(), true.into());
        }
    }
    if !event.raw_headers.is_empty() {
        object.insert("raw_headers".into(), event.raw_headers.iter().map(raw_header_json).collect());
    }
    // Splice the data in as text. Parsing it would change numbers and the order of keys.
    if let Some(data) = json_data(event) {
        let text = Value::Object(object).to_string();
        return output.line(format_args!("{},\"data\":{data}}}", text.strip_suffix('}').unwrap_or(&text)));
    }
    encode::put(&mut object, "data", &event.data);
    output.line(Value::Object(object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embeds_json_data_only_if_it_round_trips() {
        let event = |kind: &str, data: &str| Event {
            datacontenttype: kind.into(),
            data: data.to_owned().into(),
            ..Event::default()
        };
        for data in [r#"{"b":1e400,"a":1.10}"#, "[1]", "17", "null"] {
            assert_eq!(json_data(&event("application/json", data)), Some(data));
        }
        for data in [r#""text""#, "{\n}", " 1", "{", ""] {
            assert_eq!(json_data(&event("application/json", data)), None, "{data:?}");
        }
        assert_eq!(json_data(&event("text/plain", "17")), None);
    }
}
