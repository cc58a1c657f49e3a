//! A client's producers share a stream while nodes fail, and one producer's invalid events never fail another's.

use futures::future::join_all;
use tokio::time::sleep;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, SchemaDefinition};
use weft_sdk::{ErrorCode, Producer, Published, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::connect;
use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "numbers";
const EVENTS: u64 = 300;
const PRODUCERS: usize = 3;

/// Every third event of the first producer violates the schema.
fn is_valid(producer: usize, number: u64) -> bool {
    producer > 0 || !number.is_multiple_of(3)
}

/// Publishes without waiting for receipts, and returns the offset of each valid event.
async fn publish(index: usize, producer: &Producer) -> Vec<u64> {
    let mut receipts = Vec::new();
    for number in 0..EVENTS {
        let data = if is_valid(index, number) { number.to_string() } else { "true".to_owned() };
        let event = weft_sdk::event(index.to_string(), data);
        receipts.push(producer.send(event).await.expect("the producer is open"));
        sleep(ms(60)).await;
    }
    let mut offsets = Vec::new();
    for (number, result) in (0..).zip(join_all(receipts).await) {
        let expected = if is_valid(index, number) { Ok(()) } else { Err(ErrorCode::SchemaMismatch) };
        let outcome = result.as_ref().map(|_| ()).map_err(weft_sdk::Error::code);
        assert_eq!(outcome, expected, "event {number} of producer {index}: {result:?}");
        offsets.extend(result.ok().and_then(|receipt| receipt.offset));
    }
    offsets
}

async fn producers_stay_separate(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    client.topics().create(TOPIC, 1).await?;
    let kind = Some(Kind::JsonSchema(r#"{"type": "integer"}"#.into()));
    client.schemas().set(TOPIC, SchemaDefinition { kind }, Compatibility::Unspecified).await?;
    let mut producers = Vec::new();
    for _ in 0..PRODUCERS {
        producers.push(client.producer(TOPIC).open().await?);
    }
    assert!(producers.iter().all(|producer| producer.id() == producers[0].id()));
    assert_ne!(client.producer(TOPIC).name("named").open().await?.id(), producers[0].id());

    shared.phase.send_replace(Phase::Storm);
    let offsets = join_all(producers.iter().enumerate().map(|(index, producer)| publish(index, producer))).await;
    assert_eq!(producers[0].close().await.map_err(|error| error.code()), Err(ErrorCode::SchemaMismatch));
    assert_eq!(producers[1].close().await?, Published { events: EVENTS, failed: 0, unknown: 0 });
    assert_eq!(producers[2].flush().await?, Published { events: EVENTS, failed: 0, unknown: 0 });

    let mut stored = vec![Vec::new(); PRODUCERS];
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    while let Some(observed) = observer.next().await? {
        let event = observed.event()?;
        let number: u64 = std::str::from_utf8(&event.data)?.parse()?;
        stored[usize::from(event.key[0] - b'0')].push((number, observed.offset));
    }
    for (index, offsets) in offsets.into_iter().enumerate() {
        let expected: Vec<_> = (0..EVENTS).filter(|number| is_valid(index, *number)).zip(offsets).collect();
        assert_eq!(stored[index], expected, "producer {index}: each event once, in order, at its receipt's offset");
    }

    // Closing the last producer ends the session, and a later producer starts another.
    producers[2].close().await?;
    let event = weft_sdk::event("0", "0");
    client.producer(TOPIC).open().await?.send(event).await?.await?;
    Ok(())
}

#[test]
fn invalid_events_fail_no_event_of_another_producer_through_failovers() {
    for seed in seeds([531, 532, 533]) {
        // A paused node leaves every batch in flight with an unknown outcome, including the invalid ones.
        let pause = |node: usize| (ms(503 + 4_000 * node as u64), Fault::Pause { node, lasts: ms(3_500) });
        let kill = |node: usize| (ms(13_003 + 1_500 * node as u64), Fault::Kill { node, away: ms(700) });
        let faults = (0..3).map(pause).chain((0..3).map(kill)).collect();
        run_scenario(plan(seed, ms(19_000), faults), producers_stay_separate);
    }
}
