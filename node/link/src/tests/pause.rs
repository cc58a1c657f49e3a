//! A process that is paused and then continues.

use weft_cluster_base::ids::Millis;

use super::*;

#[tokio::test]
async fn clock_readings_that_queued_up_during_a_pause_are_ignored() {
    let ca = authority();
    // The peer runs on another thread, so it keeps sending while this one is blocked.
    let (_peer, address) = KillableNode::start(&ca, me(3, "n3", 1), 0).await;
    let config = LinkConfig { clock_tolerance: Duration::from_secs(1), ..LinkConfig::default() };
    let served = started_with(config.clone(), &ca, me(1, "n1", 1), 0).await.expect("links start");
    let fresh = started_with(config, &ca, me(2, "n2", 1), 0).await.expect("links start");
    served.links.dial(address).await.expect("n3 responds");
    // The task of this link first runs after the pause.
    fresh.links.dial(address).await.expect("n3 responds");

    // The peer's readings of second 2 are read 1.7 s late.
    std::thread::sleep(Duration::from_millis(3_700));
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        for paused in [&served, &fresh] {
            paused.links.log_time(Millis(0), || vec![paused.id(), NodeId(3)]);
            assert_eq!(paused.links.inner.metrics.clock_refused.get(), 0, "{}", paused.links.me().name);
        }
    }
}
