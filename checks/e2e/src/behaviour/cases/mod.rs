//! The table of behaviours.

mod consuming;
mod crashes;
mod observing;
mod publishing;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use super::fixture::Fixture;

pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) run: fn(&Fixture) -> LocalBoxFuture<'_, Result<()>>,
}

macro_rules! cases {
    ($($module:ident :: $name:ident,)*) => {
        &[$(Case { name: stringify!($name), run: |fixture| Box::pin($module::$name(fixture)) },)*]
    };
}

/// The cases that wait longest come first.
pub(super) const ALL: &[Case] = cases![
    crashes::crashes_dead_letter_an_event,
    crashes::crashes_spare_prefetched_events,
    crashes::abort_counts_as_failure,
    crashes::leave_counts_as_no_failure,
    crashes::nack_survives_disconnect,
    publishing::publish_keeps_attributes,
    publishing::batch_has_result_per_event,
    publishing::deduplicates_keyed_events,
    publishing::deduplicates_keyless_events,
    publishing::deduplicates_within_batch,
    publishing::deduplicates_delayed_events,
    publishing::past_delivery_time_means_now,
    publishing::publish_enforces_limits,
    publishing::publish_rejects_invalid_requests,
    consuming::delivery_keeps_attributes,
    consuming::ack_unblocks_key,
    consuming::nack_redelivers,
    consuming::nacks_dead_letter_an_event,
    consuming::park_dead_letters_at_once,
    consuming::ended_poll_holds_nothing,
    consuming::aborted_poll_holds_nothing,
    consuming::poll_holds_only_its_events,
    consuming::consumer_fails_when_topic_is_deleted,
    consuming::consumer_fails_when_group_is_deleted,
    consuming::consumer_joins_recreated_topic,
    consuming::join_rejects_invalid_requests,
    observing::observer_keeps_attributes,
    observing::observer_resumes_at_cursor,
    observing::observer_fails_when_topic_is_deleted,
    observing::cursor_past_end_is_rejected,
    observing::observe_rejects_invalid_requests,
];
