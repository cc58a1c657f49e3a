//! Peers on an old copy of their data directory whose generation has overtaken the original's.

use super::*;

/// Sends the saved starts to the test.
pub(super) struct SavedStarts(pub(super) mpsc::UnboundedSender<Starts>);

impl StartStore for SavedStarts {
    fn save(&self, starts: Starts) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.0.send(starts)) })
    }

    fn announce(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The original's second start.
const SEEN: Start = Start { generation: Generation(2), id: 20 };
const ORIGINAL: &[u64] = &[10, 20, 30];
const COPY: &[u64] = &[10, 21, 31, 41];

/// Starts n2 on a directory that has been through starts with these IDs.
async fn second_node(ca: &Authority, ids: &[u64]) -> Node {
    let mut lineage = Lineage::default();
    for (id, generation) in ids.iter().zip(1..) {
        lineage.begin(Start { generation: Generation(generation), id: *id });
    }
    let me = LocalNode { start: ids[ids.len() - 1], ..me(2, "n2", ids.len() as u64) };
    resumed(LinkConfig::default(), ca, me, 0, StartHistory { lineage, ..StartHistory::default() })
        .await
        .expect("links start")
}

#[tokio::test]
async fn a_copy_with_a_higher_generation_is_rejected_and_the_original_accepted() {
    let ca = authority();
    let history = StartHistory { peers: [(NodeId(2), SEEN)].into(), ..StartHistory::default() };
    let first = resumed(LinkConfig::default(), &ca, me(1, "n1", 1), 0, history).await.expect("links start");
    let rejected = second_node(&ca, COPY).await.links.dial(first.at()).await.expect_err("it is a copy");
    assert!(rejected.to_string().contains("a different start with generation 2"), "{rejected}");
    second_node(&ca, ORIGINAL).await.links.dial(first.at()).await.expect("it is the original");
}

#[tokio::test]
async fn a_peer_that_was_away_drops_a_copy_once_the_registry_contradicts_it() {
    let ca = authority();
    let first = node(&ca, 1, "n1").await;
    let copy = second_node(&ca, COPY).await;
    copy.links.dial(first.at()).await.expect("n1 knows no start of n2");
    first.links.adopt_starts([(NodeId(2), SEEN)]);
    tokio::time::timeout(TIMEOUT, copy.links.wait_until_outdated()).await.expect("the copy is rejected");
    second_node(&ca, ORIGINAL).await.links.dial(first.at()).await.expect("the copy does not lock out the original");
}
