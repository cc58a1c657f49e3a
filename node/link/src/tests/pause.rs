//! A process that is paused and then continues.

use weft_cluster::ids::Millis;

use super::*;

#[tokio::test]
async fn clock_readings_that_queued_up_during_a_pause_are_ignored() {
    let ca = authority();
    // The peer runs on another thread, so it keeps sending while this one is blocked.
    let (_peer, address) = Victim::start(&ca, me(2, "n2", 1), 0).await;
    let config = LinkConfig { clock_tolerance: Duration::from_secs(1), ..LinkConfig::default() };
    let paused = started_with(config, &ca, me(1, "n1", 1), 0).await.expect("links start");
    paused.links.dial(address).await.expect("n2 responds");

    // The peer's reading of second 2 is read 1.7 s late.
    std::thread::sleep(Duration::from_millis(3_700));
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        paused.links.log_time(Millis(0), || vec![NodeId(1), NodeId(2)]);
    }
    assert_eq!(paused.links.inner.metrics.clock_refused.get(), 0);
}
