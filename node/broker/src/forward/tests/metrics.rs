//! Tests of a shard leader's per-topic and per-group metrics.

use weft_telemetry::MetricsRegistry;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_and_groups_are_counted_by_name() {
    let node = node(&MemoryDisk::default()).await;
    let shards = node.shards_and_links().0;
    let metrics = MetricsRegistry::new("n1");
    metrics.register(|registry| shards.metrics().register(registry));
    let topic = node.topic(4).await;
    let group = node.group(topic).await;
    publish(&node, topic, 4, "k", batches(10, "k")).await;
    assert_eq!(handle(&node, topic, group, 4).await.len(), 4);

    shards.refresh_group_backlogs().await;
    let page = metrics.encode();
    let of_group = "{namespace=\"default\",topic=\"t\",group=\"g\"}";
    for line in [
        "weft_shard_topic_events_total{namespace=\"default\",topic=\"t\"} 10\n".to_owned(),
        format!("weft_shard_group_lag{of_group} 6.0\n"),
        format!("weft_shard_group_parked_total{of_group} 0\n"),
        format!("weft_shard_group_oldest_seconds{of_group} "),
    ] {
        assert!(page.contains(&line), "{line} is missing: {page}");
    }
    node.stop().await;
}
