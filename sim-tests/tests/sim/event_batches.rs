//! Sequenced batches with rejected events, resent after the shard leader has failed.

use anyhow::{Context, bail};
use futures::stream;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::{
    ErrorCode, EventBatch, OpenProducerRequest, PublishBatches, PublishOpen, PublishStreamRequest, publish_answer,
};
use weft_sdk::StartAt;
use weft_sim::plan::Fault;
use weft_sim::workload::Phase;

use super::dead_letters::{connect, eventually};
use super::instances::channel;
use super::scenarios::{ms, plan, run_scenario, transfer_leadership};

const TOPIC: &str = "orders";
const EVENT_BYTES_MAX: usize = 1_024;

/// A batch's first offset, its number of stored events, whether it is a duplicate, and the indexes of its rejected events.
type Outcome = (Option<u64>, u32, bool, Vec<u32>);

/// Returns a batch with an event for each letter. An upper-case letter is too large for the topic.
fn batch(first_sequence: u64, letters: &str) -> EventBatch {
    let event = |letter: char| {
        let length = if letter.is_uppercase() { EVENT_BYTES_MAX } else { 1 };
        weft_sdk::event("key", letter.to_string().repeat(length))
    };
    let events = letters.chars().map(event).collect();
    EventBatch { request_id: first_sequence, first_sequence, events, ..EventBatch::default() }
}

/// Sends batches on a new stream, and returns their outcomes in order with the codes of their rejected events.
async fn send(
    node: Channel,
    open: &PublishOpen,
    batches: &[EventBatch],
) -> anyhow::Result<(Vec<Outcome>, Vec<ErrorCode>)> {
    let frames = [Frame::Open(open.clone()), Frame::Batches(PublishBatches { batches: batches.to_vec() })];
    let requests = stream::iter(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }));
    let mut responses = EventsClient::new(node).publish_stream(requests).await?.into_inner();
    let mut answers = Vec::new();
    while let Some(response) = timeout(ms(20_000), responses.message()).await?? {
        answers.extend(response.answers);
    }
    answers.sort_by_key(|answer| answer.request_id);
    let mut outcomes = Vec::new();
    let mut codes = Vec::new();
    for answer in answers {
        let Some(publish_answer::Result::Receipt(receipt)) = answer.result else { bail!("no receipt: {answer:?}") };
        let indexes = answer.rejected.iter().map(|rejected| rejected.index).collect();
        outcomes.push((receipt.offset, receipt.count, receipt.duplicate, indexes));
        for rejected in answer.rejected {
            codes.push(rejected.error.context("a rejected event has an error")?.code());
        }
    }
    Ok((outcomes, codes))
}

#[test]
fn a_resend_after_a_failover_gets_the_original_rejections() {
    let faults = vec![(ms(100), Fault::Kill { node: 0, away: ms(30_000) })];
    run_scenario(plan(341, ms(60_000), faults), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create_sized(TOPIC, 1, EVENT_BYTES_MAX as u32).await?;
        let members = client.cluster().members().await?;
        let leader = members.into_iter().map(|member| member.name).min().expect("the cluster has members");
        transfer_leadership(&client, TOPIC, &leader).await;
        let node = channel(&shared.servers[1]).await?;
        let producer =
            EventsClient::new(node.clone()).open_producer(OpenProducerRequest::default()).await?.into_inner();
        let open = PublishOpen {
            topic: TOPIC.into(),
            producer_id: producer.producer_id,
            producer_epoch: producer.producer_epoch,
            ..PublishOpen::default()
        };
        let batches = [batch(0, "aBc"), batch(3, "DE"), batch(5, "f")];
        let (outcomes, codes) = send(node, &open, &batches[..2]).await?;
        assert_eq!(outcomes, [(Some(0), 2, false, vec![1]), (None, 0, false, vec![0, 1])]);
        assert_eq!(codes, [ErrorCode::TooLarge; 3]);

        // The rejected events become valid.
        client.topics().event_bytes_max(TOPIC, 2 * EVENT_BYTES_MAX as u32).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(200)).await;
        let client = shared.connect_with_retry(1).await;
        let has_failed_over = async || {
            let owner = client.topics().describe(TOPIC).await.ok()?.partitions.remove(0).owner;
            (!owner.is_empty() && owner != leader).then_some(())
        };
        eventually("another node leads the shard", has_failed_over).await;

        // One of these nodes is the new leader, and the other forwards to it.
        for (server, is_duplicate) in shared.servers[1..3].iter().zip([false, true]) {
            let (outcomes, codes) = send(channel(server).await?, &open, &batches).await?;
            let expected =
                [(Some(0), 2, true, vec![1]), (None, 0, true, vec![0, 1]), (Some(2), 1, is_duplicate, vec![])];
            assert_eq!(outcomes, expected, "through {server}");
            assert_eq!(codes, [ErrorCode::InvalidArgument; 3], "the original reason is not stored");
        }
        let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
        let mut stored = Vec::new();
        while let Some(observed) = observer.next().await? {
            stored.push(observed.event()?.data);
        }
        assert_eq!(stored, ["a", "c", "f"]);
        Ok(())
    });
}
