//! Observers: attributes, cursors, deletion and errors.

use anyhow::Result;
use weft_sdk::{ErrorCode, Event};

use crate::behaviour::fixture::{Fixture, POLL_TIME, detailed, expect, expect_rejection, named, next_observed};
use crate::behaviour::frontend::{Cursor, Start};

pub(super) async fn observer_keeps_attributes(fixture: &Fixture) -> Result<()> {
    fixture.create_topic(1).await?;
    let mut observer = fixture.observe(Start::Earliest).await?;
    fixture.store(detailed()).await?;
    let expected = (fixture.representable(detailed()), [(0, 1)].into());
    expect("event and cursor", next_observed(&mut *observer).await?, expected)
}

/// Reads each event with a new observer, which starts at the cursor of the one before.
pub(super) async fn observer_resumes_at_cursor(fixture: &Fixture) -> Result<()> {
    fixture.create_topic(3).await?;
    let names = ["a", "b", "c", "d", "e", "f"];
    for name in names {
        fixture.store(Event { key: name.into(), ..named(name) }).await?;
    }

    let mut start = Start::Earliest;
    let mut seen = Vec::new();
    for _ in names {
        let (event, cursor) = next_observed(&mut *fixture.observe(start).await?).await?;
        seen.push(event.id);
        start = Start::Cursor(cursor);
    }
    seen.sort();
    expect("observed events", seen, names.map(String::from).into())?;

    let mut at_end = fixture.observe(start).await?;
    fixture.store(named("later")).await?;
    expect("event after the end", next_observed(&mut *at_end).await?.0.id.as_str(), "later")
}

pub(super) async fn observer_fails_when_topic_is_deleted(fixture: &Fixture) -> Result<()> {
    fixture.create_topic(1).await?;
    let mut observer = fixture.observe(Start::Earliest).await?;
    fixture.store(named("old")).await?;
    next_observed(&mut *observer).await?;

    fixture.admin.topics().delete(&fixture.topic).await?;
    expect_rejection("deleted topic", next_observed(&mut *observer).await, ErrorCode::UnknownTopic)
}

pub(super) async fn cursor_past_end_is_rejected(fixture: &Fixture) -> Result<()> {
    fixture.create_topic(2).await?;
    for cursor in [Cursor::from([(0, 1_000)]), Cursor::from([(0, 0), (1, 1)])] {
        let read = first_read(fixture, Start::Cursor(cursor)).await;
        expect_rejection("cursor past the end", read, ErrorCode::InvalidArgument)?;
    }
    first_read(fixture, Start::Cursor([(0, 0), (1, 0)].into())).await
}

pub(super) async fn observe_rejects_invalid_requests(fixture: &Fixture) -> Result<()> {
    expect_rejection("unknown topic", first_read(fixture, Start::Earliest).await, ErrorCode::UnknownTopic)?;
    fixture.create_topic(1).await?;
    let read = first_read(fixture, Start::Cursor([(1, 0)].into())).await;
    expect_rejection("unknown partition", read, ErrorCode::UnknownPartition)
}

async fn first_read(fixture: &Fixture, start: Start) -> Result<()> {
    fixture.observe(start).await?.receive(POLL_TIME).await?;
    Ok(())
}
