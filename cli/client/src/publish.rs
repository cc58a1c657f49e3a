//! `weft publish`.

use std::collections::VecDeque;
use std::io::{IsTerminal, Read};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Map, Value, json};
use weft_cli_base::args::{AckLevel, Compression, Publish};
use weft_cli_base::encode;
use weft_cli_base::failure::Failure;
use weft_cli_base::input::{self, CsvOptions, Defaults, Format, InputError, Row, Source};
use weft_cli_base::output::{IDLE_FLUSH_DELAY, Output, format_time, plural};
use weft_cli_base::server::Target;
use weft_cluster_events::shard::DELAY_MS_MAX;
use weft_sdk::key_value::Expected;
use weft_sdk::schema_definition::Kind;
use weft_sdk::{Ack, Client, Event, EventReceipt, Handled, HandledAs, Pending, Producer, Published};

use super::owners::OwnerMonitor;

/// Maximum number of outstanding receipts. Reading the input pauses at this limit.
const RECEIPTS_WAITING_MAX: usize = 65_536;
/// Interval between checks for a publish that is stuck retrying.
const RETRY_REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(publish: Publish, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let timeout = publish.timeout;
    let csv_flags = [
        ("--key-column", publish.key_column.is_some()),
        ("--id-column", publish.id_column.is_some()),
        ("--delimiter", publish.delimiter.is_some()),
        ("--skip-lines", publish.skip_lines.is_some()),
        ("--decimal-mark", publish.decimal_mark.is_some()),
    ];
    if let Some((flag, _)) = csv_flags.iter().find(|(_, is_set)| *is_set && publish.csv.is_none()) {
        return Err(Failure::invalid(format!("{flag} requires --csv")));
    }
    check_delay(&publish)?;
    let delayed =
        publish.delay.map(|delay| SystemTime::now() + delay).and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let delayed = delayed.map(|at| i64::try_from(at.as_millis()).unwrap_or(i64::MAX));
    let mut headers = headers(&publish.headers)?;
    if publish.replace {
        if publish.deliver_at.or(delayed).is_none() {
            return Err(Failure::invalid("--replace requires --delay or --deliver-at"));
        }
        headers.extend(weft_sdk::replacing(Event::default()).headers);
    }
    let defaults = Defaults {
        event_type: publish.event_type.clone(),
        content_type: publish.content_type.clone(),
        headers,
        ttl_s: publish.ttl.map_or(0, |ttl| u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX).max(1)),
        deliver_at_ms: publish.deliver_at.or(delayed).unwrap_or(0),
    };
    // Read the file before connecting, so that a wrong path is reported immediately.
    let single = single_event(&publish, &defaults)?;
    let client = target.connect_within(timeout).await?;
    let expected = publish.if_offset.map(Expected::Offset).or(publish.if_absent.then_some(Expected::Absent(true)));
    if let (Some(expected), Some(event)) = (expected, &single) {
        return publish_conditional(&client, &publish, event.clone(), expected, output).await;
    }
    let producer = client.producer(&publish.topic);
    let groups: Vec<&str> = publish.groups.iter().map(String::as_str).collect();
    let producer = match publish.ack {
        AckLevel::Accepted | AckLevel::Committed if !groups.is_empty() => {
            return Err(Failure::invalid("--groups requires --ack handled"));
        }
        AckLevel::Accepted => producer.ack(Ack::Accepted),
        AckLevel::Committed => producer.ack(Ack::Committed),
        AckLevel::Handled => producer.handled(&groups, publish.handled_timeout),
    };
    let producer = match publish.compression {
        Compression::None => producer,
        Compression::Lz4 => producer.compression(weft_sdk::Compression::Lz4),
        Compression::Zstd => producer.compression(weft_sdk::Compression::Zstd),
    };
    let producer = producer.batch_bytes(publish.batch_bytes).timeout(timeout).open().await?;
    let json = output.json;
    let handled_timeout = matches!(publish.ack, AckLevel::Handled).then_some(publish.handled_timeout);
    let topic = publish.topic.clone();
    let publishing = async {
        if let Some(event) = single {
            return publish_one(&producer, event, handled_timeout, output).await;
        }
        let (path, format) = match (publish.csv, publish.json_lines, publish.lines) {
            (Some(path), ..) => {
                let Publish { key_column, id_column, delimiter, skip_lines, decimal_mark, .. } = publish;
                let schema = json_schema(&client, &topic).await;
                (path, Format::Csv(CsvOptions { key_column, id_column, delimiter, skip_lines, decimal_mark, schema }))
            }
            (None, Some(path), _) => (path, Format::JsonLines),
            (None, None, Some(path)) => (path, Format::Lines { key: publish.key }),
            (None, None, None) => {
                return Err(Failure::invalid(
                    "nothing to publish; pass --data, --file, --csv, --json-lines or --lines",
                ));
            }
        };
        let source =
            Source { path, format, encoding: publish.encoding, defaults, from_row: publish.from_row, warns: !json };
        publish_many(&producer, input::read(source), handled_timeout, output).await
    };
    let mut owners = OwnerMonitor::new(&client, &topic, None, false);
    tokio::select! {
        biased;
        done = owners.wait(publishing) => done?,
        () = report_retries(&producer, timeout, json) => Ok(()),
    }
}

/// Rejects a delay that the cluster would reject, because its error is in terms of Unix milliseconds.
fn check_delay(publish: &Publish) -> Result<(), Failure> {
    let (flag, delay) = match (publish.delay, publish.deliver_at) {
        (Some(delay), _) => ("--delay", delay),
        (None, Some(at_ms)) => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            ("--deliver-at", Duration::from_millis(at_ms.unsigned_abs()).saturating_sub(now))
        }
        (None, None) => return Ok(()),
    };
    if delay > Duration::from_millis(DELAY_MS_MAX.unsigned_abs()) {
        let days = DELAY_MS_MAX / 86_400_000;
        return Err(Failure::invalid(format!(
            "{flag} is more than {days} days ahead; choose an earlier time, or use `weft schedule create --at`"
        )));
    }
    Ok(())
}

/// Returns the topic's JSON Schema, if it has one. Should the request fail, the node rejects rows that need the schema's types.
async fn json_schema(client: &Client, topic: &str) -> Option<Value> {
    match client.schemas().describe(topic, None).await.ok()?.definition?.kind? {
        Kind::JsonSchema(text) => crate::schema::parse_stored(&text),
        Kind::Protobuf(_) | Kind::Thrift(_) => None,
    }
}

/// Parses `--header NAME=VALUE` arguments.
pub(super) fn headers(pairs: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let split = |pair: &String| {
        let (name, value) = pair.split_once('=').ok_or_else(|| format!("--header {pair}: expected NAME=VALUE"))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    pairs.iter().map(split).collect::<Result<_, String>>().map_err(Failure::invalid)
}

/// Builds the event for `--data` or `--file`. Returns `None` if neither was given.
fn single_event(publish: &Publish, defaults: &Defaults) -> Result<Option<Event>, Failure> {
    let data = match (&publish.data, &publish.file) {
        (Some(data), _) => Bytes::from(data.clone()),
        (None, Some(path)) => {
            let mut data = Vec::new();
            let read = input::open(path)?.read_to_end(&mut data);
            read.map_err(|error| Failure::from(error).context(&path.display().to_string()))?;
            data.into()
        }
        (None, None) => return Ok(None),
    };
    let key = publish.key.clone().unwrap_or_default().into();
    Ok(Some(Event { key, id: publish.id.clone().unwrap_or_default(), data, ..defaults.event() }))
}

/// Describes how a consumer group handled the event.
fn describe_outcome(handled: &Handled) -> String {
    let Handled { group, reason, result, .. } = handled;
    match handled.outcome() {
        HandledAs::Acked if !reason.is_empty() => format!("group {group} handled the event; {reason}"),
        HandledAs::Acked if result.is_empty() => format!("group {group} handled the event"),
        HandledAs::Acked => format!("group {group} handled the event: {}", encode::show(result)),
        HandledAs::Parked => format!("group {group} parked the event: {reason}"),
        HandledAs::Expired => format!("the event expired before group {group} handled it"),
        HandledAs::Deleted | HandledAs::Unspecified => "a group was deleted before it handled the event".to_owned(),
    }
}

fn outcome_name(handled: &Handled) -> String {
    handled.outcome().as_str_name().trim_start_matches("HANDLED_AS_").to_ascii_lowercase()
}

/// Publishes the event of `--if-offset` or `--if-absent`.
async fn publish_conditional(
    client: &Client,
    publish: &Publish,
    event: Event,
    expected: Expected,
    output: &mut Output,
) -> Result<(), Failure> {
    let ack = match publish.ack {
        AckLevel::Accepted => return Err(Failure::invalid("a conditional publish cannot use --ack accepted")),
        AckLevel::Committed => Ack::Committed,
        AckLevel::Handled => Ack::Handled,
    };
    let batch = client.publish_if(&publish.topic, event.clone(), expected, ack).await?;
    let receipt = EventReceipt {
        partition: batch.partition,
        offset: batch.offset,
        ticket: batch.ticket,
        epoch: batch.epoch,
        handled: batch.handled.clone(),
        batch: batch.into(),
    };
    report_receipt(&event, receipt, (ack == Ack::Handled).then_some(publish.handled_timeout), output)
}

async fn publish_one(
    producer: &Producer,
    event: Event,
    handled_timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    let receipt = producer.send(event.clone()).await?.await?;
    producer.close().await?;
    report_receipt(&event, receipt, handled_timeout, output)
}

/// Prints the receipt of a single event, and fails if the groups have not handled it. `handled_timeout` is set with `--ack handled`.
fn report_receipt(
    event: &Event,
    receipt: EventReceipt,
    handled_timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    let is_handled = receipt.batch.ack() == Ack::Handled;
    print_receipt(event, receipt, output)?;
    match handled_timeout {
        Some(timeout) if !is_handled => Err(unhandled("the event", timeout)),
        _ => Ok(()),
    }
}

/// Returns the failure of `--ack handled` at its timeout.
pub(super) fn unhandled(subject: &str, timeout: Duration) -> Failure {
    Failure::timed_out(&format!("not all groups have handled {subject}"), timeout)
        .and("everything is stored and will still be delivered; check the consumers, or raise --handled-timeout")
}

fn print_receipt(event: &Event, receipt: EventReceipt, output: &mut Output) -> Result<(), Failure> {
    let Event { key, deliver_at_ms, .. } = event;
    if let Some(ticket) = receipt.ticket {
        let outcome = match receipt.batch.duplicate {
            true => {
                "the event is a duplicate, so that ticket is unchanged; to reschedule it, pass --replace".to_owned()
            }
            false => format!("the event will be delivered at {}", format_time(*deliver_at_ms)),
        };
        let sentence = format!("ticket {}/{ticket}: {outcome}", receipt.partition);
        return output.print_result(&receipt_json(1, key, &Ok(receipt)), sentence);
    }
    let offset = receipt.offset.map_or_else(|| "not yet known".to_owned(), |offset| offset.to_string());
    let nodes = receipt.batch.fsynced_nodes.join(", ");
    let durable =
        if nodes.is_empty() { "accepted but not yet on disk".to_owned() } else { format!("on disk on {nodes}") };
    let mut sentence = format!("partition {} offset {offset} epoch {}, {durable}", receipt.partition, receipt.epoch);
    if receipt.batch.duplicate {
        sentence += "; it was already stored, so no copy was added";
    }
    if receipt.batch.ack() == Ack::Handled && receipt.handled.is_empty() {
        sentence += "; the topic has no group to handle it";
    }
    let outcomes = receipt.handled.iter().filter(|_| receipt.batch.ack() == Ack::Handled).map(describe_outcome);
    let lines: Vec<String> = std::iter::once(sentence).chain(outcomes).collect();
    output.print_result_lines(&receipt_json(1, key, &Ok(receipt)), &lines)
}

/// Builds the `--json` output line for one event.
fn receipt_json(row: u64, key: &[u8], result: &Result<EventReceipt, weft_sdk::Error>) -> Value {
    let mut object = Map::new();
    object.insert("row".into(), row.into());
    encode::put(&mut object, "key", key);
    match result {
        Ok(receipt) => {
            let batch = &receipt.batch;
            let ack = match batch.ack() {
                Ack::Accepted => "accepted",
                Ack::Handled => "handled",
                Ack::Committed | Ack::Unspecified => "committed",
            };
            object.insert("partition".into(), receipt.partition.into());
            object.insert("offset".into(), receipt.offset.into());
            if let Some(ticket) = receipt.ticket {
                object.insert("ticket".into(), ticket.into());
            }
            object.insert("epoch".into(), receipt.epoch.into());
            object.insert("ack".into(), ack.into());
            object.insert("duplicate".into(), batch.duplicate.into());
            object.insert("fsynced_nodes".into(), batch.fsynced_nodes.clone().into());
            object.insert("fsynced_zones".into(), batch.fsynced_zones.clone().into());
            if batch.ack() == Ack::Handled {
                let handled = receipt.handled.iter().map(|handled| {
                    let mut object = Map::new();
                    object.insert("group".into(), handled.group.clone().into());
                    object.insert("outcome".into(), outcome_name(handled).into());
                    object.insert("reason".into(), handled.reason.clone().into());
                    encode::put(&mut object, "result", &handled.result);
                    Value::Object(object)
                });
                object.insert("handled".into(), handled.collect());
            }
        }
        Err(error) => {
            let error = json!({
                "code": error.code_name(), "message": error.to_string(), "retry": error.retry_name(),
            });
            object.insert("error".into(), error);
        }
    }
    Value::Object(object)
}

/// Outstanding receipts, in input order.
struct PendingReceipts {
    waiting: VecDeque<(u64, Bytes, Pending)>,
    /// Whether each event needs its own receipt: with `--json` or `--ack handled`.
    is_needed: bool,
    /// The number of receipts below the level `handled`.
    unhandled: u64,
}

impl PendingReceipts {
    /// Counts the receipts that have arrived, and prints them with `--json`. Waits for more while over `pending_max` are outstanding.
    async fn print(&mut self, pending_max: usize, output: &mut Output) -> Result<(), Failure> {
        loop {
            let full = self.waiting.len() > pending_max;
            let Some((row, key, pending)) = self.waiting.front_mut() else { return Ok(()) };
            let result = if full { Some(pending.await) } else { pending.now_or_never() };
            let Some(result) = result else { return Ok(()) };
            if result.as_ref().is_ok_and(|receipt| receipt.batch.ack() != Ack::Handled) {
                self.unhandled += 1;
            }
            if output.json {
                output.line(receipt_json(*row, key, &result))?;
            }
            self.waiting.pop_front();
        }
    }
}

/// The result of sending an input's rows to the producer.
struct InputSummary {
    /// Events handed to the producer.
    count: u64,
    interrupted: bool,
    error: Option<InputError>,
}

async fn publish_many(
    producer: &Producer,
    mut rows: input::Rows,
    handled_timeout: Option<Duration>,
    output: &mut Output,
) -> Result<(), Failure> {
    let started = Instant::now();
    let progress = progress(output.json);
    let mut receipts =
        PendingReceipts { waiting: VecDeque::new(), is_needed: output.json || handled_timeout.is_some(), unhandled: 0 };
    let sent = send_rows(producer, &mut rows, &mut receipts, &progress, output).await?;
    drop(rows);
    // After Ctrl-C, still wait for the events already sent to the producer. A second Ctrl-C exits immediately.
    let closing = async {
        let closed = producer.close().await;
        receipts.print(0, output).await?;
        Ok::<_, Failure>(closed)
    };
    let closed = if sent.interrupted {
        tokio::select! { closed = closing => closed?, _ = tokio::signal::ctrl_c() => return Err(Failure::failed("interrupted twice")) }
    } else {
        closing.await?
    };
    progress.finish_and_clear();
    let published = producer.published();
    if let Err(error) = closed {
        return Err(Failure::from(error).and(&summarize_failures(&published, sent.count)));
    }
    let events = published.events;
    let seconds = started.elapsed().as_secs_f64();
    if let Some(InputError { row, failure }) = sent.error {
        let before = format!("published {} before the error", plural(events, "event"));
        return Err(match row {
            None if events == 0 => failure.and("nothing was published"),
            None => failure.and(&before),
            Some(row) => failure.and(&format!(
                "{before}; fix the row and resume with --from-row {row}, or skip it with --from-row {}",
                row + 1
            )),
        });
    }
    let summary = format!(
        "published {} in {seconds:.2} s ({:.0} events/s)",
        plural(events, "event"),
        events as f64 / seconds.max(1e-9)
    );
    if sent.interrupted {
        return Err(Failure::failed(format!("interrupted: {summary}")));
    }
    if let Some(timeout) = handled_timeout
        && receipts.unhandled > 0
    {
        return Err(unhandled(&format!("{} of {}", receipts.unhandled, plural(events, "event")), timeout));
    }
    if output.json { Ok(()) } else { output.line(summary) }
}

/// Summarizes the results of `count` events, some of which failed.
fn summarize_failures(published: &Published, count: u64) -> String {
    let Published { events, failed, unknown } = published;
    let mut text = format!("published {events} of {}", plural(count, "event"));
    if *failed > 0 {
        text.push_str(&format!(", {failed} failed"));
    }
    if *unknown > 0 {
        text.push_str(&format!(", {unknown} with an unknown outcome"));
    }
    text + "; use --json to see the result of each event"
}

/// Sends rows to the producer until the input ends, a row is invalid, a publish fails or the user presses Ctrl-C.
async fn send_rows(
    producer: &Producer,
    rows: &mut input::Rows,
    receipts: &mut PendingReceipts,
    progress: &ProgressBar,
    output: &mut Output,
) -> Result<InputSummary, Failure> {
    let mut summary = InputSummary { count: 0, interrupted: false, error: None };
    let stop = tokio::signal::ctrl_c();
    tokio::pin!(stop);
    loop {
        let chunk = tokio::select! {
            biased;
            _ = &mut stop => { summary.interrupted = true; return Ok(summary); }
            // The producer failed permanently, for example because its topic was deleted. `close` returns the error.
            _ = producer.ended() => return Ok(summary),
            // Flush when idle: a program that feeds rows one at a time expects each receipt before it closes the input.
            () = tokio::time::sleep(IDLE_FLUSH_DELAY), if !receipts.waiting.is_empty() || output.is_dirty() => {
                receipts.print(RECEIPTS_WAITING_MAX, output).await?;
                output.flush()?;
                continue;
            }
            chunk = rows.recv() => match chunk {
                Some(Ok(chunk)) => chunk,
                Some(Err(bad)) => { summary.error = Some(bad); return Ok(summary); }
                None => return Ok(summary),
            },
        };
        for Row { number, event } in chunk {
            let key = event.key.clone();
            let sent = if receipts.is_needed {
                let sent = producer.send(event).await;
                sent.map(|pending| receipts.waiting.push_back((number, key, pending)))
            } else {
                producer.push(event).await
            };
            if let Err(error) = sent {
                if producer.ended().now_or_never().is_some() {
                    return Ok(summary);
                }
                let failure = Failure::from(error).context(&format!("row {number}"));
                summary.error = Some(InputError { row: Some(number), failure });
                return Ok(summary);
            }
            summary.count += 1;
        }
        // Stop at the first failure, which `close` returns. With `--json`, continue, because each row reports its own
        // result.
        if !output.json && producer.failure().is_some() {
            return Ok(summary);
        }
        progress.set_position(summary.count);
        receipts.print(RECEIPTS_WAITING_MAX, output).await?;
    }
}

/// Warns on stderr when the producer keeps retrying because of the same error. Never returns.
async fn report_retries(producer: &Producer, timeout: Duration, json: bool) {
    let mut previous = None;
    let mut reported = None;
    loop {
        tokio::time::sleep(RETRY_REPORT_INTERVAL).await;
        let retry_error = producer.waits_for();
        let code = retry_error.as_ref().map(weft_sdk::Error::code);
        // Report only an error seen at two consecutive checks. A normal failover is shorter than that.
        if let Some(error) = retry_error.filter(|_| code == previous && code != reported && !json) {
            eprintln!("weft: retrying for up to {timeout:?}: {error}");
            reported = code;
        }
        previous = code;
    }
}

/// Creates a progress counter on stderr. It is hidden with `--json` or if stderr is not a terminal.
fn progress(json: bool) -> ProgressBar {
    if json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let progress = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {human_pos} events  {per_sec}  {elapsed}") {
        progress.set_style(style);
    }
    progress.enable_steady_tick(Duration::from_millis(100));
    progress
}
