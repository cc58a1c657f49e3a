//! Consumer groups: acks, nacks, dead letters, idle pollers, deletion and errors.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use weft_sdk::{ErrorCode, Event};

use crate::behaviour::adapters::REFERENCE;
use crate::behaviour::fixture::{
    ACK_DEADLINE_MS, CASE_TIMEOUT, Fixture, GROUP, POLL_TIME, WaitLimit, detailed, expect, expect_rejection, named,
    next_delivery,
};
use crate::behaviour::frontend::{Consumer, Delivery, Membership, NotApplicable};
use crate::behaviour::relay::Relay;

/// Enough keys to reach several shards.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Waits for a delivery and checks that it is the expected one.
pub(super) async fn expect_delivery(consumer: &mut dyn Consumer, id: &str, attempt: u32) -> Result<Delivery> {
    let delivery = next_delivery(consumer).await?;
    expect("ID and attempt", (delivery.event.id.as_str(), delivery.attempt), (id, attempt))?;
    Ok(delivery)
}

/// Checks that the group's only dead letter is the event at offset 0, with this reason and number of failures.
pub(super) async fn expect_dead_letter(fixture: &Fixture, reason: &str, failures: u32) -> Result<()> {
    let parked = fixture.dead_letters().await?;
    let parked = parked.iter().map(|event| (event.offset, event.reason.as_str(), event.failures)).collect();
    expect("dead letters", parked, vec![(0, reason, failures)])
}

pub(super) async fn delivery_keeps_attributes(fixture: &Fixture) -> Result<()> {
    fixture.prepare(0, &[]).await?;
    let mut consumer = fixture.join().await?;
    fixture.store(detailed()).await?;
    expect("delivered event", next_delivery(&mut *consumer).await?.event, detailed())
}

pub(super) async fn ack_unblocks_key(fixture: &Fixture) -> Result<()> {
    fixture.prepare(0, &[]).await?;
    let mut consumer = fixture.frontend.join(&fixture.address, fixture.membership(10)).await?;
    for name in ["first", "second"] {
        fixture.store(Event { key: "alice".into(), ..named(name) }).await?;
    }

    let first = expect_delivery(&mut *consumer, "first", 1).await?;
    ensure!(consumer.receive(POLL_TIME).await?.is_none(), "two events of one key are in flight");
    consumer.ack(&first.token).await?;
    let second = expect_delivery(&mut *consumer, "second", 1).await?;
    consumer.ack(&second.token).await?;
    ensure!(fixture.is_drained().await?, "a confirmed ack is not committed");
    // A client that missed the response retries.
    consumer.ack(&second.token).await
}

pub(super) async fn nack_redelivers(fixture: &Fixture) -> Result<()> {
    fixture.prepare(0, &["order"]).await?;
    let mut consumer = fixture.join().await?;
    for attempt in 1..=3 {
        let delivery = expect_delivery(&mut *consumer, "order", attempt).await?;
        consumer.nack(&delivery.token, "not yet", false).await?;
    }
    Ok(())
}

pub(super) async fn nacks_dead_letter_an_event(fixture: &Fixture) -> Result<()> {
    fixture.prepare(2, &["order"]).await?;
    let mut consumer = fixture.join().await?;
    for attempt in 1..=2 {
        let delivery = expect_delivery(&mut *consumer, "order", attempt).await?;
        consumer.nack(&delivery.token, &format!("failure {attempt}"), false).await?;
    }
    expect_dead_letter(fixture, "failure 2", 2).await
}

pub(super) async fn park_dead_letters_at_once(fixture: &Fixture) -> Result<()> {
    fixture.prepare(0, &["order"]).await?;
    let mut consumer = fixture.join().await?;
    let delivery = expect_delivery(&mut *consumer, "order", 1).await?;
    consumer.nack(&delivery.token, "no such customer", true).await?;
    expect_dead_letter(fixture, "no such customer", 1).await
}

pub(super) async fn ended_poll_holds_nothing(fixture: &Fixture) -> Result<()> {
    prepare_for_polls(fixture).await?;
    let mut idle = fixture.join().await?;
    ensure!(idle.receive(POLL_TIME).await?.is_none(), "an empty topic delivered an event");
    store_keys(fixture).await?;
    expect_first_attempts(fixture, KEYS.len()).await
}

pub(super) async fn aborted_poll_holds_nothing(fixture: &Fixture) -> Result<()> {
    prepare_for_polls(fixture).await?;
    let relay = Relay::to(&fixture.quiet_node.address).await?;
    let mut aborted = fixture.frontend.join(&relay.address, fixture.membership(1)).await?;
    aborted.receive(POLL_TIME).await?;
    let mut long_poll = aborted.receive(CASE_TIMEOUT);
    let limit = WaitLimit::new("the node to accept the long poll");
    loop {
        let early = tokio::time::timeout(POLL_TIME, &mut long_poll).await;
        ensure!(early.is_err(), "a long poll of an empty topic returned early");
        if fixture.quiet_node.has_clients().await? {
            break;
        }
        limit.check()?;
    }
    relay.cut().await?;
    // Until then, the node would respond to the poll, and the event would wait for its ack deadline.
    fixture.quiet_node.expect_disconnect().await?;

    store_keys(fixture).await?;
    expect_first_attempts(fixture, KEYS.len()).await
}

pub(super) async fn poll_holds_only_its_events(fixture: &Fixture) -> Result<()> {
    prepare_for_polls(fixture).await?;
    store_keys(fixture).await?;
    let mut busy = fixture.join().await?;
    let held = next_delivery(&mut *busy).await?;
    expect_first_attempts(fixture, KEYS.len() - 1).await?;
    busy.ack(&held.token).await
}

async fn prepare_for_polls(fixture: &Fixture) -> Result<()> {
    ensure!(fixture.frontend.polls(), NotApplicable("it does not poll"));
    fixture.create_topic(8).await?;
    fixture.create_group(1, ACK_DEADLINE_MS).await
}

async fn store_keys(fixture: &Fixture) -> Result<()> {
    for key in KEYS {
        fixture.store(Event { key: key.into(), ..named(key) }).await?;
    }
    Ok(())
}

/// Checks that another consumer receives `count` different events, each as its first attempt.
async fn expect_first_attempts(fixture: &Fixture, count: usize) -> Result<()> {
    let mut other = REFERENCE.join(&fixture.grpc_address, fixture.membership(100)).await?;
    let mut received = BTreeSet::new();
    for _ in 0..count {
        let delivery = next_delivery(&mut *other).await?;
        expect("attempt at another consumer", delivery.attempt, 1)?;
        other.ack(&delivery.token).await?;
        received.insert(delivery.event.id);
    }
    expect("different events", received.len(), count)
}

/// Returns a consumer that has certainly joined, because it has processed an event.
async fn established(fixture: &Fixture) -> Result<Box<dyn Consumer>> {
    fixture.prepare(0, &["old"]).await?;
    let mut consumer = fixture.join().await?;
    let delivery = expect_delivery(&mut *consumer, "old", 1).await?;
    consumer.ack(&delivery.token).await?;
    Ok(consumer)
}

pub(super) async fn consumer_fails_when_topic_is_deleted(fixture: &Fixture) -> Result<()> {
    let mut consumer = established(fixture).await?;
    fixture.admin.topics().delete(&fixture.topic).await?;
    expect_rejection("deleted topic", next_delivery(&mut *consumer).await, ErrorCode::UnknownTopic)
}

pub(super) async fn consumer_fails_when_group_is_deleted(fixture: &Fixture) -> Result<()> {
    ensure!(fixture.frontend.has_sessions(), NotApplicable("each request creates a missing group"));
    let mut consumer = established(fixture).await?;
    fixture.admin.groups().delete(&fixture.topic, GROUP).await?;
    expect_rejection("deleted group", next_delivery(&mut *consumer).await, ErrorCode::UnknownGroup)
}

pub(super) async fn consumer_joins_recreated_topic(fixture: &Fixture) -> Result<()> {
    let _earlier = established(fixture).await?;
    fixture.admin.topics().delete(&fixture.topic).await?;
    fixture.prepare(0, &["new"]).await?;

    let mut consumer = fixture.join().await?;
    let delivery = expect_delivery(&mut *consumer, "new", 1).await?;
    consumer.ack(&delivery.token).await
}

pub(super) async fn join_rejects_invalid_requests(fixture: &Fixture) -> Result<()> {
    let first_read = async |group| {
        let membership = Membership { group, ..fixture.membership(1) };
        fixture.frontend.join(&fixture.address, membership).await?.receive(POLL_TIME).await
    };
    expect_rejection("unknown topic", first_read(GROUP).await, ErrorCode::UnknownTopic)?;
    fixture.create_topic(1).await?;
    expect_rejection("invalid group name", first_read("-workers").await, ErrorCode::InvalidArgument)
}
