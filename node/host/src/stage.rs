//! Where a process's processor time goes: work says which stage of a publish or a call it belongs to.
//!
//! Nothing is measured until [`count`] is called: a stage costs one load until then, and two readings of the thread's clock, about a
//! microsecond, from then on. A stage within another is taken out of that. What is in none is the runtime's own: queues, timers, waking
//! and waiting.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A part of the way of a publish or a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Connections of clients: their sockets, HTTP/2, decoding and encoding.
    Door,
    /// Checks, budgets, packing and answers, in no protocol.
    Session,
    /// The way to the owner: windows, attempts, requests to links.
    Forward,
    /// Requests on their way into a link.
    LinkOut,
    /// Requests and answers that a link has brought, and the answers to those requests.
    LinkIn,
    /// Packets, their encryption, and the socket of the links.
    Quic,
    /// An owner's admission and its proposals.
    Owner,
    /// Raft's own tasks and messages.
    Raft,
    /// Frames of the journal, written and synced.
    Journal,
    /// Committed entries become state.
    Apply,
    /// Events are written to their segments.
    Segments,
    /// An owner tells what came of a proposal.
    Receipt,
    /// A call finds its instance, and is carried there and back.
    Call,
    /// Connections to instances.
    Instance,
}

impl Stage {
    /// Each with its name in metrics, in the order of the variants.
    const ALL: [(Stage, &'static str); 14] = [
        (Stage::Door, "door"),
        (Stage::Session, "session"),
        (Stage::Forward, "forward"),
        (Stage::LinkOut, "link_out"),
        (Stage::LinkIn, "link_in"),
        (Stage::Quic, "quic"),
        (Stage::Owner, "owner"),
        (Stage::Raft, "raft"),
        (Stage::Journal, "journal"),
        (Stage::Apply, "apply"),
        (Stage::Segments, "segments"),
        (Stage::Receipt, "receipt"),
        (Stage::Call, "call"),
        (Stage::Instance, "instance"),
    ];

    /// Does work in this stage.
    #[inline]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let _within = COUNTS.load(Ordering::Relaxed).then(|| Within(switch(Some(self))));
        work()
    }

    /// A future that is polled in this stage.
    pub fn of<F: Future>(self, future: F) -> Staged<F> {
        Staged { stage: self, future }
    }
}

static COUNTS: AtomicBool = AtomicBool::new(false);
/// Nanoseconds, by stage.
static SPENT: [AtomicU64; Stage::ALL.len()] = [const { AtomicU64::new(0) }; Stage::ALL.len()];

thread_local! {
    /// The stage that this thread is in, and what its clock showed when it came there.
    static PRESENT: Cell<(Option<Stage>, u64)> = const { Cell::new((None, 0)) };
}

/// Measures from now on, in the whole process.
pub fn count() {
    COUNTS.store(true, Ordering::Relaxed);
}

/// The name of each stage and the processor time, user and system, that it has taken since [`count`]; nothing before that.
pub fn spent() -> impl Iterator<Item = (&'static str, Duration)> {
    let counted = Stage::ALL.into_iter().filter(|_| COUNTS.load(Ordering::Relaxed));
    counted.map(|(stage, name)| (name, Duration::from_nanos(SPENT[stage as usize].load(Ordering::Relaxed))))
}

/// Ends this thread's stage, begins the next, and returns the one that has ended.
fn switch(next: Option<Stage>) -> Option<Stage> {
    let now = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default().as_nanos() as u64;
    let (ended, since) = PRESENT.replace((next, now));
    if let Some(stage) = ended {
        SPENT[stage as usize].fetch_add(now.saturating_sub(since), Ordering::Relaxed);
    }
    ended
}

/// Goes back to the stage around this one when it drops.
struct Within(Option<Stage>);

impl Drop for Within {
    fn drop(&mut self) {
        switch(self.0);
    }
}

pin_project_lite::pin_project! {
    /// See [`Stage::of`].
    pub struct Staged<F> {
        stage: Stage,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Staged<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.stage.run(|| this.future.poll(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps this thread busy for so long, by its own clock.
    fn work(time: Duration) {
        let clock = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("it is not negative");
        let end = clock() + time;
        while clock() < end {}
    }

    #[test]
    fn a_stage_within_another_is_taken_out_of_it_and_sleep_counts_for_none() {
        let ms = Duration::from_millis;
        assert!(Stage::ALL.iter().enumerate().all(|(place, (stage, _))| *stage as usize == place));
        count();
        Stage::Receipt.run(|| {
            work(ms(2));
            Stage::Instance.run(|| work(ms(100)));
            std::thread::sleep(ms(100));
            work(ms(2));
        });
        work(ms(100));
        let of = |wanted| spent().find(|(name, _)| *name == wanted).expect("it is a stage").1;
        assert!((ms(4)..ms(100)).contains(&of("receipt")), "{:?}", of("receipt"));
        assert!((ms(100)..ms(200)).contains(&of("instance")), "{:?}", of("instance"));
    }
}
