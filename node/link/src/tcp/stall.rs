//! Detects a TCP connection that delivers nothing although its link works: a firewall has forgotten it, or it is still backing
//! off after a network partition. Pings cannot show that, because they use QUIC.
//!
//! Each end reports on the control stream how many bytes it has written. The other end expects to read them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::stream::{ReadProgress, TcpStream};
use crate::Lane;
use crate::peers::Link;

/// A connection has stalled after this many checks without progress. One could be due to a retransmission, or to a pause of this
/// process.
const STALLED_CHECKS: u32 = 2;
/// The same for calls, deliveries and transfers, which fail with their connection. With default settings this is 5 s, which outlasts
/// TCP's backoff after any partition that the link survives.
const STALLED_CHECKS_WITHOUT_RETRY: u32 = 25;

/// The connections of a link that take long to notice a stall. What stalls one usually stalls all, and a stream or call that tried
/// the idle ones in turn would wait for each.
#[derive(Default)]
pub(super) struct Siblings(Mutex<Vec<Weak<TcpStream>>>);

impl Siblings {
    fn add(&self, stream: &Arc<TcpStream>) {
        let mut all = self.0.lock();
        all.retain(|stream| stream.strong_count() > 0);
        all.push(Arc::downgrade(stream));
    }

    /// Returns each connection with the bytes that it has read.
    fn progress(&self) -> Vec<(Arc<TcpStream>, u64)> {
        let all = self.0.lock();
        all.iter().filter_map(Weak::upgrade).map(|stream| (stream.clone(), stream.read_progress().bytes)).collect()
    }
}

/// Closes the connections that have been waiting for data since `progress` was taken.
fn close_silent(progress: &[(Arc<TcpStream>, u64)]) {
    for (stream, bytes) in progress {
        let now = stream.read_progress();
        if now.bytes == *bytes && now.is_waiting {
            stream.close();
        }
    }
}

/// Reports the bytes written, at most once per `interval`. Returns when the control stream has ended.
pub(super) async fn report(stream: &TcpStream, reports: &mut SendStream, interval: Duration) {
    loop {
        stream.wrote.notified().await;
        sleep(interval).await;
        if reports.write_u64(stream.take_report()).await.is_err() {
            return;
        }
    }
}

/// Returns when the connection has stalled, or the control stream has ended.
pub(super) async fn detect(
    stream: &Arc<TcpStream>,
    reports: &mut RecvStream,
    link: &Link,
    lane: Lane,
    interval: Duration,
) {
    let siblings = (!matches!(lane, Lane::Raft | Lane::Publish)).then_some(&link.tcp_failures.siblings);
    siblings.inspect(|siblings| siblings.add(stream));
    let checks_max = if siblings.is_some() { STALLED_CHECKS_WITHOUT_RETRY } else { STALLED_CHECKS };
    let expected = AtomicU64::new(0);
    let reported = Notify::new();
    let read_reports = async {
        while let Ok(bytes) = reports.read_u64().await {
            expected.store(bytes, Ordering::Relaxed);
            reported.notify_one();
        }
    };
    let sample = || Sample { read: stream.read_progress(), datagrams: link.connection.stats().udp_rx.datagrams };
    let check = async {
        loop {
            reported.notified().await;
            let mut detector = None;
            let mut siblings_progress = Vec::new();
            while stream.read_progress().bytes < expected.load(Ordering::Relaxed) {
                let detector = detector.get_or_insert_with(|| StallDetector { last: sample(), checks: 0, checks_max });
                sleep(interval).await;
                if detector.has_stalled(sample()) {
                    return close_silent(&siblings_progress);
                }
                if let Some(siblings) = siblings.filter(|_| detector.checks == STALLED_CHECKS) {
                    siblings_progress = siblings.progress();
                }
            }
        }
    };
    tokio::select! {
        () = read_reports => {}
        () = check => {}
    }
}

#[derive(Clone, Copy)]
struct Sample {
    read: ReadProgress,
    /// The datagrams that the link has received.
    datagrams: u64,
}

/// Follows a connection while reported bytes are missing.
struct StallDetector {
    last: Sample,
    checks: u32,
    checks_max: u32,
}

impl StallDetector {
    fn has_stalled(&mut self, now: Sample) -> bool {
        let last = std::mem::replace(&mut self.last, now);
        if now.read.bytes != last.read.bytes || !now.read.is_waiting {
            self.checks = 0;
        } else if now.datagrams != last.datagrams {
            // While QUIC is silent too, it would be no better.
            self.checks += 1;
        }
        self.checks >= self.checks_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of the samples (bytes read, whether the reader waits, datagrams) that shows a stall.
    fn first_stall(samples: &[(u64, bool, u64)]) -> Option<usize> {
        let sample = |(bytes, is_waiting, datagrams)| Sample { read: ReadProgress { bytes, is_waiting }, datagrams };
        let mut detector = StallDetector { last: sample((0, true, 0)), checks: 0, checks_max: STALLED_CHECKS };
        samples.iter().position(|now| detector.has_stalled(sample(*now)))
    }

    #[test]
    fn stalls_only_while_quic_works_and_the_reader_waits() {
        assert_eq!(first_stall(&[(0, true, 1), (0, true, 2)]), Some(1));
        assert_eq!(first_stall(&[(0, true, 1), (1, true, 2), (1, true, 3), (2, true, 4)]), None, "a slow link");
        assert_eq!(first_stall(&[(0, false, 1), (0, false, 2), (0, true, 3)]), None, "backpressure");
        assert_eq!(first_stall(&[(0, true, 1), (0, true, 1), (0, true, 1), (0, true, 2)]), Some(3), "a partition");
    }
}
