//! Outputs obey the rules of a publish, and an ack whose outputs are rejected has no effect.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::schema_definition::Kind;
use weft_sdk::{
    Ack, Client, Compatibility, Consumer, Error, ErrorCode, Event, GroupSettings, Output, Permission, Quota, Retention,
    Role, SchemaDefinition, StartAt, Token, event, output,
};
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::{outputs_stored, read_all};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, run_scenario};

const ORDERS: &str = "orders";
const INVOICES: &str = "invoices";
const GROUP: &str = "billing";

/// Creates the topics and the group, and publishes `orders` events.
async fn prepare(shared: &WorkloadContext, orders: usize) -> Result<Client, Error> {
    let client = connect(shared).await;
    client.topics().create(ORDERS, 1).await?;
    client.topics().create_with(INVOICES, 1, 1 << 10, ms(60_000)).await?;
    let settings = GroupSettings { backoff_max_ms: Some(100), backoff_first_ms: Some(100), ..GroupSettings::default() };
    client.groups().create(ORDERS, GROUP, StartAt::Earliest, settings).await?;
    let events = (0..orders).map(|number| event(format!("k{number}"), "order")).collect();
    client.publish(ORDERS, events, Ack::Committed).await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(client)
}

async fn ack_next(consumer: &mut Consumer, outputs: impl IntoIterator<Item = Output>) -> Result<(), Error> {
    consumer.next().await?.handle.ack_and_publish_confirmed(outputs).await
}

fn invoice(id: &str) -> Output {
    output(INVOICES, Event { id: id.into(), ..event("k", "invoice") })
}

async fn invoices(client: &Client) -> Vec<String> {
    outputs_stored(client, ORDERS).await;
    read_all(client, INVOICES).await.into_iter().map(|(_, _, event)| event.id).collect()
}

#[test]
fn one_invalid_output_rejects_the_whole_ack() {
    run_scenario(Plan { enforces_access: true, ..Plan::calm(711) }, |shared| async move {
        let admin = prepare(&shared, 1).await?;
        let compacted = Retention { compacted: Some(true), ..Retention::default() };
        admin.topics().create_kept("state", 1, 0, Duration::ZERO, compacted).await?;
        admin.topics().create("secret", 1).await?;
        admin.topics().create("typed", 1).await?;
        let schema = SchemaDefinition { kind: Some(Kind::JsonSchema(r#"{"type": "object"}"#.into())) };
        admin.schemas().set("typed", schema, Compatibility::Unspecified).await?;
        let topics = [ORDERS, INVOICES, "state", "typed", "missing"].map(String::from).into();
        let allows = vec![Permission::Subscribe.into(), Permission::Publish.into()];
        let groups = vec![GROUP.into()];
        admin.access().set_role(Role { name: "worker".into(), allows, topics, groups, ..Role::default() }).await?;
        admin.access().grant("worker", "billing").await?;
        let token = Token::new(&admin.access().create_token("billing", Vec::new(), None).await?.text)?;
        shared.phase.send_replace(Phase::Storm);

        let mut consumer = shared.connect_as(0, &token).await?.subscriber(ORDERS).group(GROUP).await?;
        let invalid = [
            (output("secret", event("k", "")), ErrorCode::PermissionDenied),
            (output("missing", event("k", "")), ErrorCode::UnknownTopic),
            (output("typed", event("k", "[]")), ErrorCode::SchemaMismatch),
            (output("state", event("", "no key")), ErrorCode::InvalidArgument),
            (output(INVOICES, event("k", vec![0; 2 << 10])), ErrorCode::TooLarge),
        ];
        // The only event is delivered again after each rejection.
        for (second, code) in invalid {
            let error = ack_next(&mut consumer, [invoice("rejected"), second]).await.expect_err("an invalid output");
            assert!(error.code() == code && error.to_string().contains("output 1"), "{code:?}: {error}");
        }
        ack_next(&mut consumer, [invoice("accepted"), output("typed", event("k", "{}"))]).await?;
        assert_eq!(invoices(&admin).await, ["accepted"]);
        Ok(())
    });
}

#[test]
fn outputs_are_deduplicated_delayed_and_published_again_after_a_seek() {
    run_scenario(Plan::calm(712), |shared| async move {
        let client = prepare(&shared, 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let mut consumer = client.subscriber(ORDERS).group(GROUP).await?;
        let deliver_at_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64 + 5_000;
        let delayed = output(INVOICES, Event { id: "later".into(), deliver_at_ms, ..event("k", "") });
        ack_next(&mut consumer, [delayed, invoice("a"), invoice("a")]).await?;
        assert_eq!(invoices(&client).await, ["a"]);

        client.groups().seek(ORDERS, GROUP, None, StartAt::Earliest).await?;
        ack_next(&mut consumer, [invoice("a"), invoice("b")]).await?;
        sleep(ms(5_500)).await;
        assert_eq!(invoices(&client).await, ["a", "b", "later"]);
        Ok(())
    });
}

#[test]
fn outputs_count_towards_the_rate_quota() {
    run_scenario(Plan::calm(713), |shared| async move {
        let client = prepare(&shared, 20).await?;
        client.access().set_quota(Quota { publish_bytes_per_second: 4_000, ..Quota::default() }).await?;
        shared.phase.send_replace(Phase::Storm);
        let mut consumer = client.subscriber(ORDERS).group(GROUP).await?;
        let began = Instant::now();
        for _ in 0..20 {
            ack_next(&mut consumer, [output(INVOICES, event("k", vec![0; 900]))]).await?;
        }
        assert!(began.elapsed() > ms(2_500), "18,000 bytes took {:?}", began.elapsed());
        assert_eq!(invoices(&client).await.len(), 20);
        Ok(())
    });
}

#[test]
fn outputs_outlive_their_group_and_topic_but_not_their_destination() {
    run_scenario(Plan::calm(715), |shared| async move {
        let client = prepare(&shared, 2).await?;
        client.topics().create("doomed", 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let mut consumer = client.subscriber(ORDERS).group(GROUP).await?;
        let delivery = consumer.next().await?;
        let topics = client.topics();
        let acked = delivery.handle.ack_and_publish_confirmed([output("doomed", event("k", "")), invoice("a")]);
        let (acked, deleted) = tokio::join!(acked, topics.delete("doomed"));
        acked.and(deleted)?;
        assert_eq!(invoices(&client).await, ["a"]);

        ack_next(&mut consumer, [invoice("b")]).await?;
        topics.delete(ORDERS).await?;
        eventually("the output is stored", async || (read_all(&client, INVOICES).await.len() == 2).then_some(())).await;
        Ok(())
    });
}
