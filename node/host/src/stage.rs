//! Attributes CPU time to the stages of a publish or a call.
//!
//! Nothing is measured until [`enable`] is called. Until then a stage costs one atomic load, and afterwards two reads
//! of the thread's CPU clock, about a microsecond. Time in a nested stage is not counted for the outer one. Time in no
//! stage is the runtime's own: queues, timers, waking and waiting.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

#[cfg(test)]
pub(crate) use self::tests::thread_cpu_ns;

/// A stage in the processing of a publish or a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Client connections: sockets, HTTP/2, decoding and encoding.
    Frontend,
    /// Protocol-independent validation, budgets, packing and responses.
    Session,
    /// Forwarding to the shard leader: windows, attempts and link requests.
    Forward,
    /// Writing requests to a link.
    LinkOut,
    /// Reading requests and responses from a link, and responding to those requests.
    LinkIn,
    /// Packets, their encryption, and the socket of the links.
    Quic,
    /// A shard leader's admission and proposals.
    Owner,
    /// Raft's own tasks and messages.
    Raft,
    /// Writing and syncing journal frames.
    Journal,
    /// Applying committed entries.
    Apply,
    /// Writing events to their segments.
    Segments,
    /// A shard leader's responses to a proposal's callers.
    Receipt,
    /// Routing and proxying a call.
    Call,
    /// Connections to instances.
    Instance,
}

impl Stage {
    /// Each stage with its metric label, in the order of the variants.
    const ALL: [(Stage, &'static str); 14] = [
        (Stage::Frontend, "door"),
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
        let _within = ENABLED.load(Ordering::Relaxed).then(|| StageGuard(switch(Some(self))));
        work()
    }

    /// A future that is polled in this stage.
    pub fn of<F: Future>(self, future: F) -> Staged<F> {
        Staged { stage: self, future }
    }
}

static ENABLED: AtomicBool = AtomicBool::new(false);
/// Nanoseconds, by stage.
static SPENT: [AtomicU64; Stage::ALL.len()] = [const { AtomicU64::new(0) }; Stage::ALL.len()];

thread_local! {
    /// This thread's current stage, and its CPU clock when the stage began.
    static CURRENT: Cell<(Option<Stage>, u64)> = const { Cell::new((None, 0)) };
}

/// Enables measuring for the whole process.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

pub(crate) fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// Returns the CPU time of this thread, in nanoseconds.
#[cfg(not(test))]
pub(crate) fn thread_cpu_ns() -> u64 {
    use rustix::time::{ClockId, clock_gettime};

    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default().as_nanos() as u64
}

/// Returns each stage's name and its user and system CPU time since [`enable`]. Returns nothing before that call.
pub fn spent() -> impl Iterator<Item = (&'static str, Duration)> {
    let counted = Stage::ALL.into_iter().filter(|_| ENABLED.load(Ordering::Relaxed));
    counted.map(|(stage, name)| (name, Duration::from_nanos(SPENT[stage as usize].load(Ordering::Relaxed))))
}

/// Ends this thread's stage, begins the next, and returns the one that has ended.
fn switch(next: Option<Stage>) -> Option<Stage> {
    let now = thread_cpu_ns();
    let (ended, since) = CURRENT.replace((next, now));
    if let Some(stage) = ended {
        SPENT[stage as usize].fetch_add(now.saturating_sub(since), Ordering::Relaxed);
    }
    ended
}

/// Restores the enclosing stage when dropped.
struct StageGuard(Option<Stage>);

impl Drop for StageGuard {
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
pub(crate) mod tests {
    use super::*;

    thread_local! {
        /// Replaces the thread's CPU clock, which can jump on a virtual machine.
        static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    pub(crate) fn thread_cpu_ns() -> u64 {
        CPU_TIME.get().as_nanos() as u64
    }

    /// Advances this thread's CPU clock.
    pub(crate) fn work(time: Duration) {
        CPU_TIME.set(CPU_TIME.get() + time);
    }

    #[test]
    fn a_stage_within_another_is_taken_out_of_it() {
        let ms = Duration::from_millis;
        assert!(Stage::ALL.iter().enumerate().all(|(index, (stage, _))| *stage as usize == index));
        enable();
        Stage::Receipt.run(|| {
            work(ms(2));
            Stage::Instance.run(|| work(ms(100)));
            work(ms(2));
        });
        work(ms(100));
        let of = |wanted| spent().find(|(name, _)| *name == wanted).expect("it is a stage").1;
        assert_eq!([of("receipt"), of("instance")], [ms(4), ms(100)]);
    }
}
