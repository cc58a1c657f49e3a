//! Tests of the watch channel: conformance, wake-ups and closing.

use std::pin::pin;
use std::task::Wake;
use std::time::Duration;

use futures::FutureExt;

use super::*;
use crate::types::NodeRuntime;

type Suite = openraft::testing::runtime::Suite<NodeRuntime>;

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl WakeCounter {
    fn waiting_for(future: Pin<&mut impl Future>) -> Arc<WakeCounter> {
        let counter = Arc::<WakeCounter>::default();
        assert!(future.poll(&mut Context::from_waker(&counter.clone().into())).is_pending());
        counter
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn passes_the_conformance_tests_of_openraft() {
    Suite::test_watch_init_value().await;
    Suite::test_watch_overwrite_init_value().await;
    Suite::test_watch_send_error_no_receiver().await;
    Suite::test_watch_send_if_modified().await;
    Suite::test_watch_wait_until_ge().await;
    Suite::test_watch_wait_until().await;
    Suite::test_watch_changed_marks_as_seen().await;
    Suite::test_watch_borrow_and_update_marks_seen().await;
    Suite::test_watch_changed_returns_immediately_when_unseen().await;
    Suite::test_watch_multiple_borrow_then_changed().await;
    Suite::test_watch_wait_loop_pattern().await;
    Suite::test_watch_multiple_receivers().await;
    Suite::test_watch_subscribe().await;
    Suite::test_watch_send_if_different().await;
    Suite::test_watch_send_if_greater().await;
}

#[test]
fn wakes_only_the_latest_waker_of_each_live_wait() {
    let (sender, mut first) = WatchChannel::channel(0);
    let mut second = first.clone();
    let mut changed = pin!(first.changed());
    let replaced = WakeCounter::waiting_for(changed.as_mut());
    let latest = WakeCounter::waiting_for(changed.as_mut());
    let cancelled = WakeCounter::waiting_for(pin!(second.changed()));

    assert!(sender.send_if_greater(1));
    assert_eq!([replaced.count(), latest.count(), cancelled.count()], [0, 1, 0]);
}

#[test]
fn closes_with_the_last_sender_and_after_the_last_value() {
    let (sender, mut behind) = WatchChannel::channel(0);
    assert!(sender.send_if_greater(1));
    let mut current = sender.subscribe();
    let mut changed = pin!(current.changed());
    let wakes = WakeCounter::waiting_for(changed.as_mut());

    drop(sender.clone());
    assert_eq!(wakes.count(), 0);
    drop(sender);
    assert_eq!(wakes.count(), 1);
    assert!(matches!(changed.now_or_never(), Some(Err(_))));
    assert!(matches!(behind.changed().now_or_never(), Some(Ok(()))));
    assert!(matches!(behind.changed().now_or_never(), Some(Err(_))));
}

#[tokio::test]
async fn a_loop_over_a_closed_channel_yields() {
    let (_, mut receiver) = WatchChannel::channel(0);
    assert!((0..1_000).any(|_| receiver.changed().now_or_never().is_none()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn loses_no_wake_up_between_threads() {
    let (ping, mut pinged) = WatchChannel::channel(0);
    let (pong, mut ponged) = WatchChannel::channel(0);
    let _echo = <NodeRuntime as openraft::AsyncRuntime>::spawn(async move {
        while pinged.changed().await.is_ok() {
            pong.send_if_greater(*pinged.borrow_and_update());
        }
    });
    for round in 1..=10_000 {
        assert!(ping.send_if_greater(round));
        tokio::select! {
            biased;
            () = tokio::time::sleep(Duration::from_secs(30)) => panic!("no wake-up in round {round}"),
            echoed = ponged.wait_until_ge(&round) => assert_eq!(echoed.ok(), Some(round)),
        }
    }
}
