//! Commands whose offset lies in a gap that Kafka clients do not see.

use weft_sdk::{Ack, ErrorCode, GroupSettings, StartAt};
use weft_sim::plan::Plan;
use weft_sim::workload::queries::{connect, read_all};
use weft_sim::workload::{Phase, WorkloadContext};

use super::TOPIC;
use crate::scenarios::run_scenario;

async fn use_kafka_offset(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    shared.phase.send_replace(Phase::Storm);
    let topics = client.topics();
    let groups = client.groups();
    topics.create(TOPIC, 1).await?;
    topics.delete(TOPIC).await?;
    topics.create(TOPIC, 1).await?;
    groups.create(TOPIC, "billing", StartAt::Earliest, GroupSettings::default()).await?;
    client.publish(TOPIC, vec![weft_sdk::event("", "order"); 10], Ack::Committed).await?;
    let offset = read_all(&client, TOPIC).await[7].1;

    let seek = groups.seek(TOPIC, "billing", None, StartAt::Offset(7)).await.expect_err("7 is in the gap");
    let truncation = topics.truncate(TOPIC, None, StartAt::Offset(7)).await.expect_err("7 is in the gap");
    for error in [seek, truncation] {
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
        assert!(error.to_string().contains(&format!("use {offset} ")), "{error}");
    }

    let mut survivor = client.subscriber(TOPIC).partition(0).start(StartAt::Offset(7)).observe().await?;
    assert_eq!(survivor.next().await?.map(|event| event.offset), Some(offset - 7), "an observer misses nothing");
    groups.seek(TOPIC, "billing", None, StartAt::Offset(0)).await?;
    assert_eq!(groups.seek(TOPIC, "billing", None, StartAt::Offset(offset)).await?[0].offset, offset);
    assert_eq!(topics.truncate(TOPIC, None, StartAt::Offset(offset)).await?[0].start_offset, offset);
    Ok(())
}

#[test]
fn a_seek_or_truncation_rejects_an_offset_in_a_hidden_gap() {
    run_scenario(Plan::calm(2071), use_kafka_offset);
}
