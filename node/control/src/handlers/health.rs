//! A handler's status, as one shard leader sees it.

use std::sync::Arc;

use parking_lot::Mutex;
use weft_proto::internal::v1::HandlerStat;
use weft_proto::v1::HandlerState;

use super::{DispatcherState, PushSpec};

/// The status of one group's handler on one shard.
pub(super) struct HandlerHealth {
    spec: Arc<PushSpec>,
    stat: Mutex<HandlerStat>,
}

impl HandlerHealth {
    pub(super) fn new(spec: Arc<PushSpec>) -> HandlerHealth {
        HandlerHealth { spec, stat: Mutex::default() }
    }

    /// Sets the state, and a description of the problem for operators.
    pub(super) fn set(&self, shared: &DispatcherState, state: HandlerState, problem: String) {
        let mut stat = self.stat.lock();
        if stat.state() != state {
            stat.set_state(state);
            stat.since_ms = shared.host.wall().0;
            if state == HandlerState::Failing {
                let PushSpec { namespace, topic_name: topic, group_name: group, .. } = &*self.spec;
                tracing::warn!(namespace, topic, group, problem, "a handler is failing");
            }
        }
        stat.problem = problem;
    }

    /// Records that there is an instance to call. A failing handler stays failing until a call succeeds.
    pub(super) fn callable(&self, shared: &DispatcherState) {
        if self.stat.lock().state() != HandlerState::Failing {
            self.set(shared, HandlerState::Ready, String::new());
        }
    }

    pub(super) fn stat(&self, group: u32) -> HandlerStat {
        HandlerStat { group, ..self.stat.lock().clone() }
    }
}

/// Returns the worse of two statuses of one group.
pub(super) fn worse(one: HandlerStat, other: HandlerStat) -> HandlerStat {
    if other.state > one.state { other } else { one }
}
