//! Publishing: attributes, batches, deduplication, delivery times, limits and errors.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use weft_batch::{ATTRIBUTE_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX};
use weft_sdk::{Ack, ErrorCode, Event, Retention};

use crate::behaviour::Break;
use crate::behaviour::adapters::REFERENCE;
use crate::behaviour::fixture::{Fixture, detailed, expect, expect_rejection, named, next_observed};
use crate::behaviour::frontend::{NotApplicable, Start, Stored};

const WINDOW: Duration = Duration::from_secs(3_600);
const EVENT_BYTES_MAX: u32 = 32 << 10;

pub(super) async fn publish_keeps_attributes(fixture: &Fixture) -> Result<()> {
    fixture.create_topic(1).await?;
    let receipt = fixture.publish(detailed()).await?;
    expect("receipt", receipt, Stored { partition: 0, offset: Some(0), ticket: None, duplicate: false })?;

    let mut observer = REFERENCE.observe(&fixture.grpc_address, &fixture.topic, Start::Earliest).await?;
    expect("stored event", next_observed(&mut *observer).await?.0, fixture.representable(detailed()))
}

pub(super) async fn batch_has_result_per_event(fixture: &Fixture) -> Result<()> {
    fixture.admin.topics().create_sized(&fixture.topic, 1, EVENT_BYTES_MAX).await?;
    let results = fixture.publish_all(&[named("a"), oversized(), named("b")], Ack::Committed).await?;
    let results = results.into_iter().map(|result| result.map(|stored| stored.offset).map_err(|error| error.code));
    expect("results", results.collect(), vec![Ok(Some(0)), Err(ErrorCode::TooLarge), Ok(Some(1))])
}

pub(super) async fn deduplicates_keyed_events(fixture: &Fixture) -> Result<()> {
    deduplicates(fixture, Event { key: "alice".into(), ..named("order") }, 2).await
}

pub(super) async fn deduplicates_keyless_events(fixture: &Fixture) -> Result<()> {
    deduplicates(fixture, named("order"), 2).await
}

pub(super) async fn deduplicates_delayed_events(fixture: &Fixture) -> Result<()> {
    let deliver_at_ms = i64::try_from((SystemTime::now() + WINDOW).duration_since(UNIX_EPOCH)?.as_millis())?;
    deduplicates(fixture, Event { deliver_at_ms, ..named("order") }, 0).await
}

async fn create_deduplicating_topic(fixture: &Fixture) -> Result<()> {
    ensure!(!fixture.frontend.uses_kafka_records(), NotApplicable("it deduplicates by sequence number, not by ID"));
    fixture.admin.topics().create_with(&fixture.topic, 8, 0, WINDOW).await?;
    Ok(())
}

/// Publishes an event, retries it over this and another protocol, and publishes the same ID from another source.
async fn deduplicates(fixture: &Fixture, event: Event, stored_count: u64) -> Result<()> {
    create_deduplicating_topic(fixture).await?;
    let first = fixture.publish(event.clone()).await?;
    expect("first receipt has a ticket", first.ticket.is_some(), event.deliver_at_ms != 0)?;

    let duplicate = Stored { duplicate: true, ..first };
    for number in 0..3 {
        let id = if fixture.fault == Some(Break::Id) { number.to_string() } else { event.id.clone() };
        expect("receipt of a retry", fixture.publish(Event { id, ..event.clone() }).await?, duplicate)?;
    }
    expect("receipt of a retry over gRPC", fixture.store(event.clone()).await?, duplicate)?;

    let other = fixture.publish(Event { source: "/other".into(), ..event }).await?;
    ensure!(!other.duplicate, "an event from another source is reported as a duplicate");
    expect("stored events", fixture.stored_count().await?, stored_count)
}

pub(super) async fn deduplicates_within_batch(fixture: &Fixture) -> Result<()> {
    create_deduplicating_topic(fixture).await?;
    let results = fixture.publish_all(&["a", "b", "a", "a", "b"].map(named), Ack::Committed).await?;
    let duplicates = results.into_iter().map(|result| Ok(result?.duplicate)).collect::<Result<_>>()?;
    expect("duplicates", duplicates, vec![false, false, true, true, true])?;
    expect("stored events", fixture.stored_count().await?, 2)
}

pub(super) async fn past_delivery_time_means_now(fixture: &Fixture) -> Result<()> {
    let compacted = Retention { compacted: Some(true), ..Retention::default() };
    fixture.admin.topics().create_kept(&fixture.topic, 1, 0, WINDOW, compacted).await?;
    for (offset, ack) in [(0, Ack::Committed), (1, Ack::Handled)] {
        let event = Event { key: "alice".into(), deliver_at_ms: 1_522_949_460_000, ..named(ack.as_str_name()) };
        let receipt = fixture.publish_all(&[event], ack).await?.remove(0)?;
        expect("offset and ticket", (receipt.offset, receipt.ticket), (Some(offset), None))?;
    }
    Ok(())
}

pub(super) async fn publish_enforces_limits(fixture: &Fixture) -> Result<()> {
    fixture.admin.topics().create_sized(&fixture.topic, 1, EVENT_BYTES_MAX).await?;
    let limits: [(&str, usize, fn(usize) -> Event); 3] = [
        ("subject bytes", ATTRIBUTE_BYTES_MAX, |bytes| Event { subject: "s".repeat(bytes), ..named("a") }),
        ("header bytes", HEADERS_BYTES_MAX, |bytes| Event {
            headers: [("h".into(), "v".repeat(bytes - 1))].into(),
            ..named("a")
        }),
        ("header count", HEADERS_MAX, |count| Event {
            headers: (0..count).map(|number| (format!("h{number}"), "v".into())).collect(),
            ..named("a")
        }),
    ];
    // Only its size limits a Kafka record. What exceeds the other limits is kept in raw headers.
    let is_kafka = fixture.frontend.uses_kafka_records();
    for &(name, max, event) in &limits {
        fixture.publish(event(max)).await.map_err(|error| error.context(format!("{name} at the limit")))?;
        let outcome = fixture.publish(event(max + 1)).await;
        if is_kafka {
            outcome.map_err(|error| error.context(format!("{name} above the limit")))?;
        } else {
            expect_rejection(name, outcome, ErrorCode::TooLarge)?;
        }
    }
    let long_key = Event { key: "k".repeat(5_000).into(), ..named("a") };
    fixture.publish(long_key).await.map_err(|error| error.context("a long key"))?;
    expect_rejection("event bytes", fixture.publish(oversized()).await, ErrorCode::TooLarge)?;
    expect("stored events", fixture.stored_count().await?, 1 + limits.len() as u64 * if is_kafka { 2 } else { 1 })
}

pub(super) async fn publish_rejects_invalid_requests(fixture: &Fixture) -> Result<()> {
    expect_rejection("unknown topic", fixture.publish(named("a")).await, ErrorCode::UnknownTopic)?;

    let compacted = Retention { compacted: Some(true), ..Retention::default() };
    fixture.admin.topics().create_kept(&fixture.topic, 1, 0, Duration::ZERO, compacted).await?;
    expect_rejection("no key on a compacted topic", fixture.publish(named("a")).await, ErrorCode::InvalidArgument)?;
    let distant = Event { key: "alice".into(), deliver_at_ms: 99_999_999_999_000, ..named("a") };
    expect_rejection("distant delivery time", fixture.publish(distant).await, ErrorCode::InvalidArgument)
}

fn oversized() -> Event {
    Event { data: "x".repeat(EVENT_BYTES_MAX as usize).into(), ..named("oversized") }
}
