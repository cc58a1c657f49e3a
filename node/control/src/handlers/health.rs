//! A handler's status, as one shard leader sees it.

use std::sync::Arc;

use parking_lot::Mutex;
use weft_proto::internal::v1::HandlerStat;
use weft_proto::v1::HandlerState;

use super::{Shared, Spec};

/// The state of one group on one shard.
pub(super) struct Health {
    spec: Arc<Spec>,
    stat: Mutex<HandlerStat>,
}

impl Health {
    pub(super) fn new(spec: Arc<Spec>) -> Health {
        Health { spec, stat: Mutex::default() }
    }

    /// Notes a state, with the reason for a person.
    pub(super) fn set(&self, shared: &Shared, state: HandlerState, problem: String) {
        let mut stat = self.stat.lock();
        if stat.state() != state {
            stat.set_state(state);
            stat.since_ms = shared.host.wall().0;
            if state == HandlerState::Failing {
                let Spec { namespace, topic_name: topic, group_name: group, .. } = &*self.spec;
                tracing::warn!(namespace, topic, group, problem, "a handler is failing");
            }
        }
        stat.problem = problem;
    }

    /// There is an instance to call; whether it is of use will be seen.
    pub(super) fn callable(&self, shared: &Shared) {
        if self.stat.lock().state() != HandlerState::Failing {
            self.set(shared, HandlerState::Ready, String::new());
        }
    }

    pub(super) fn stat(&self, group: u32) -> HandlerStat {
        HandlerStat { group, ..self.stat.lock().clone() }
    }
}

/// The worse of two that were told of one group.
pub(super) fn worse(one: HandlerStat, other: HandlerStat) -> HandlerStat {
    if other.state > one.state { other } else { one }
}
