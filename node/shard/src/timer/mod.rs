//! The timer: one task per shard publishes delayed events and schedule ticks while this node leads it.
//!
//! The timer reads and packs the events, and the owner task commits them. The shard's state accepts each event and each
//! tick only once, so a late or repeated proposal has no effect.

mod events;
mod plans;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use weft_cluster_base::ids::Millis;
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{DueEvent, Ticket};
use weft_cluster_registry::registry;
use weft_proto::internal::v1::TimedCommands;
use weft_proto::v1::Error;

use events::Prefetcher;
use plans::Plans;

use super::queue::{TimerWork, Work};
use super::repair::missing_range;
use super::replica::ShardReplica;

/// The maximum number of delayed events per turn.
const EVENTS_PER_TURN: usize = 1_000;
/// The maximum bytes of delayed events, and separately of ticks, per turn. The last one may exceed it.
const TURN_BYTES_MAX: usize = 1 << 20;
/// The delay after a failed commit.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The delay after a delay log could not be read. Meanwhile the replica is rebuilt, or another node takes over.
const UNREADABLE_AFTER: Duration = Duration::from_secs(1);
/// The longest sleep, because the clock may be adjusted meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// Publishes a shard's due events and ticks whenever this node leads it, until the replica stops.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let Some(mut leadership) = replica.leaderships() else { return };
    let mut view = replica.shared.view.clone();
    let mut changed = replica.timers.subscribe();
    let mut plans = Plans::default();
    let mut ahead = Prefetcher::default();
    loop {
        changed.mark_unchanged();
        let acts = leadership.borrow_and_update().acting;
        let registry = view.borrow_and_update().registry.clone();
        let wait = match acts {
            true => turn(&replica, &registry, &mut plans, &mut ahead).await,
            false => {
                ahead = Prefetcher::default();
                None
            }
        };
        if wait == Some(Duration::ZERO) {
            continue;
        }
        let sleep = async {
            match wait {
                Some(wait) => tokio::time::sleep(wait.min(SLEEP_MAX)).await,
                None => std::future::pending().await,
            }
        };
        let open = tokio::select! {
            biased;
            changed = leadership.changed() => changed.is_ok(),
            changed = changed.changed() => changed.is_ok(),
            changed = view.changed(), if acts => changed.is_ok(),
            () = sleep => true,
            never = ahead.prefetch(&replica), if acts => match never {},
        };
        if !open {
            return;
        }
    }
}

/// Publishes due events and ticks. Returns the time until the next turn, or `None` to wait for a change.
async fn turn(
    replica: &Arc<ShardReplica>,
    registry: &registry::State,
    plans: &mut Plans,
    ahead: &mut Prefetcher,
) -> Option<Duration> {
    let (now, due, next_event, schedules) = {
        let state = replica.state();
        let now = replica.log_time(state.shard.log_time());
        let delayed = state.shard.delayed();
        let readable = || delayed.by_due().filter(|due| !ahead.is_lost(due));
        let due: Vec<DueEvent> = readable().take_while(|due| due.at <= now).take(EVENTS_PER_TURN).collect();
        let next_event = readable().nth(due.len()).map(|next| next.at);
        let schedules: Vec<_> = state.shard.schedules().iter().map(|(id, progress)| (id, *progress)).collect();
        let mut targets = due.iter().map(|due| due.partition).chain(schedules.iter().map(|(_, it)| it.partition));
        if targets.any(|id| !state.shard.is_writable(id)) {
            return None;
        }
        (now, due, next_event, schedules)
    };
    let (ticks, next_tick) = plans.ticks(registry, &schedules, now);
    if due.is_empty() && ticks.is_empty() {
        // An operator can restore the lost events at any time.
        let retry =
            std::mem::take(&mut ahead.lost).first().map(|_| Millis(now.0 + UNREADABLE_AFTER.as_millis() as i64));
        let next = [next_event, next_tick, retry].into_iter().flatten().min()?;
        return Some(Duration::from_millis(u64::try_from(next.0 - now.0).unwrap_or(0).max(1)));
    }
    let subject = || format!("delayed events and schedules of shard {}", replica.shard);
    let fires = match ahead.fires(replica, &due).await {
        Ok(fires) => fires,
        // The event was cancelled meanwhile, and its delay log was deleted.
        Err(_) if due.iter().any(|due| !is_waiting(replica, due)) => return Some(Duration::ZERO),
        Err(ref error) if let Some(missing) = missing_range(error).filter(|missing| missing.is_lost()) => {
            ahead.lost.push(missing.offsets.clone());
            return Some(RETRY_AFTER);
        }
        Err(error) => {
            replica.shared.stalls.failed(&subject(), &format!("cannot read them: {error}"));
            // Schedule ticks are still published.
            if ticks.is_empty() {
                return Some(UNREADABLE_AFTER);
            }
            Vec::new()
        }
    };
    let events: usize = fires.iter().map(|fire| fire.tickets.len()).sum();
    let count = ticks.len() as u64;
    let metrics = &replica.shared.metrics;
    // Prefetch the next due events during the commit.
    let committed = tokio::select! {
        biased;
        committed = commit(replica, TimedCommands { fires, ticks, ..TimedCommands::default() }) => committed,
        never = ahead.prefetch(replica) => match never {},
    };
    match committed {
        Ok(()) => {
            if events > 0 || due.is_empty() {
                replica.shared.stalls.recovered(&subject());
            }
            metrics.delayed_delivered.inc_by(events as u64);
            metrics.schedule_ticks.inc_by(count);
            Some(Duration::ZERO)
        }
        Err(error) => {
            replica.shared.stalls.failed(&subject(), &error.message);
            Some(RETRY_AFTER)
        }
    }
}

fn is_waiting(replica: &ShardReplica, due: &DueEvent) -> bool {
    let ticket = replica.state().shard.delayed().ticket(due.partition, due.ticket);
    matches!(ticket, Some(Ticket::Waiting(_)))
}

/// Commits timer commands. Their effects must be read from the shard's state.
///
/// # Errors
/// `NOT_OWNER`; `OUTCOME_UNKNOWN`.
pub(super) async fn commit(replica: &ShardReplica, commands: TimedCommands) -> Result<(), Error> {
    replica.acting()?;
    let (reply, outcome) = oneshot::channel();
    // Dropping the slot would remove the command from the queue.
    let _slot = replica.queue.enter(Work::Timed(TimerWork { commands, reply, permit: None }));
    outcome.await.unwrap_or_else(|_| Err(rejections::outcome_unknown("the shard leader is shutting down")))
}
