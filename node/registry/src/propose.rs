//! Routes commands and linearizable reads to the registry leader, through failovers.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::{error, not_owner};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::{IDS, migrate_group};
use weft_link::LinkError;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{Done, ReadIndex, RegistryCommand, RegistryEntry, RegistryOutcome, RegistryPropose};
use weft_proto::v1;
use weft_proto::v1::ErrorCode;
use weft_raft::ProposeError;

use super::RegistryHandle;

/// Between two tries.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// How long one try waits for a leader's answer.
const TRY_TIMEOUT: Duration = Duration::from_secs(2);

/// How one try ended.
enum Try<T> {
    Done(T),
    Refused(v1::Error),
    /// It has not taken effect and will not.
    NotTaken,
    /// It may or may not take effect.
    Unknown,
}

/// Whether running it again has the same effect as running it once. Commands of a level that knows ids need not.
fn repeatable(command: &RegistryCommand) -> bool {
    matches!(
        command.command,
        Some(
            Command::RegisterNode(_)
                | Command::RemoveNode(_)
                | Command::EdgesLost(_)
                | Command::OpenProducer(_)
                | Command::ShardMoved(_)
                | Command::ReplaceReplica(_)
                | Command::PreferLeader(_)
                | Command::PlanSeats(_)
                | Command::SeatsTaken(_)
                | Command::SetFeatureLevel(_)
                | Command::PutInstance(_)
                | Command::RemoveInstance(_)
                | Command::InstanceHealth(_)
                | Command::RehomeInstances(_)
                | Command::ConfigureService(_)
        )
    )
}

/// Whether a refusal says that an earlier try has done what was asked: what was taken out is not there any more.
fn is_done(command: &RegistryCommand, refusal: &v1::Error) -> bool {
    matches!(command.command, Some(Command::RemoveInstance(_))) && refusal.code() == ErrorCode::NotFound
}

pub(super) async fn propose(
    registry: &RegistryHandle,
    caller: &Caller,
    mut command: RegistryCommand,
    deadline: Instant,
) -> Result<RegistryOutcome, v1::Error> {
    if let Some(command) = &command.command {
        let view = registry.view().borrow().clone();
        registry.state().check_release_1_applies(command, |node| view.present(node))?;
    }
    let repeatable = repeatable(&command);
    if !repeatable && registry.state().level() >= IDS {
        command.id = registry.next_command_id();
    }
    let mut unknown = false;
    loop {
        match attempt(registry, caller, &command, deadline).await {
            Try::Done(RegistryOutcome { index, outcome: Some(Outcome::Error(refusal)) }) => {
                return match unknown && is_done(&command, &refusal) {
                    true => Ok(RegistryOutcome { index, outcome: Some(Outcome::Done(Done {})) }),
                    false => Err(refusal),
                };
            }
            Try::Done(mut outcome) => {
                // The leader may run release 1.
                if let Some(Outcome::Group(group)) = &mut outcome.outcome {
                    migrate_group(group);
                }
                return Ok(outcome);
            }
            Try::Refused(refusal) => return Err(refusal),
            Try::NotTaken => {}
            Try::Unknown => unknown = true,
        }
        let over = Instant::now() + RETRY_AFTER >= deadline;
        if unknown && (over || !repeatable && command.id == 0) {
            return Err(error(ErrorCode::OutcomeUnknown, "the registry leader was lost before it responded"));
        }
        if over {
            return Err(error(ErrorCode::NoOwner, "the registry has no leader that this node can reach"));
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Proposes a command on behalf of a peer. The outcome may be a rejection.
///
/// # Errors
///
/// `NOT_OWNER` or `OUTCOME_UNKNOWN`.
pub async fn serve(
    registry: &RegistryHandle,
    caller: &Caller,
    command: RegistryCommand,
) -> Result<RegistryOutcome, v1::Error> {
    match here(registry, caller, &command).await {
        Try::Done(outcome) => Ok(outcome),
        Try::Refused(refusal) => Err(refusal),
        Try::NotTaken => Err(led_elsewhere(registry)),
        Try::Unknown => Err(error(ErrorCode::OutcomeUnknown, "leadership was lost before the commit")),
    }
}

/// Returns this node's read point for a peer.
///
/// # Errors
///
/// `NOT_OWNER` if this node does not lead the registry or has no quorum.
pub async fn serve_read_index(registry: &RegistryHandle) -> Result<u64, v1::Error> {
    read_index_here(registry).await.ok_or_else(|| led_elsewhere(registry))
}

fn led_elsewhere(registry: &RegistryHandle) -> v1::Error {
    let leader = registry.leader().filter(|leader| *leader != registry.inner.me);
    not_owner(leader, "this node does not lead the registry")
}

async fn attempt(
    registry: &RegistryHandle,
    caller: &Caller,
    command: &RegistryCommand,
    deadline: Instant,
) -> Try<RegistryOutcome> {
    if registry.acting() {
        return here(registry, caller, command).await;
    }
    let propose = RegistryPropose { command: Some(command.clone()), caller: caller.to_wire() };
    let request = Request::RegistryPropose(propose);
    match ask_leader(registry, request, deadline).await {
        Try::Done(Response::Registry(outcome)) => Try::Done(outcome),
        Try::Done(_) => Try::Unknown,
        Try::Refused(refusal) => Try::Refused(refusal),
        Try::NotTaken => Try::NotTaken,
        Try::Unknown => Try::Unknown,
    }
}

/// Proposes at this node, which leads: what the registry refuses, it refuses to `caller`.
async fn here(registry: &RegistryHandle, caller: &Caller, command: &RegistryCommand) -> Try<RegistryOutcome> {
    let Some(group) = registry.group() else { return Try::NotTaken };
    let state = registry.state();
    if state.cluster_id() != 0
        && let Err(refusal) = state.knows(command.level)
    {
        return Try::Refused(refusal);
    }
    let voters = || group.voters().into_values().collect();
    let log_time = registry.inner.links.log_time(registry.state().log_time(), voters);
    let entry = RegistryEntry { log_time_ms: log_time.0, command: Some(command.clone()) };
    match tokio::time::timeout(TRY_TIMEOUT, group.propose::<RegistryOutcome>(weft_raft::Command::of(&entry))).await {
        Ok(Ok(committed)) => match committed.applied {
            Some(outcome) => {
                if let Some(Outcome::Error(refusal)) = &outcome.outcome {
                    tracing::debug!(%caller, reason = refusal.message, "the registry refuses a command");
                }
                Try::Done(outcome)
            }
            None => Try::Unknown,
        },
        Ok(Err(ProposeError::NotLeader(leader))) => {
            registry.hint(leader);
            Try::NotTaken
        }
        Ok(Err(ProposeError::Stopped(_))) => Try::NotTaken,
        Ok(Err(ProposeError::Unknown)) | Err(_) => Try::Unknown,
    }
}

async fn ask_leader(registry: &RegistryHandle, request: Request, deadline: Instant) -> Try<Response> {
    let known = registry.leader().filter(|leader| *leader != registry.inner.me);
    let Some(to) = known.or_else(|| registry.next_peer()) else { return Try::NotTaken };
    let timeout = deadline.saturating_duration_since(Instant::now()).min(TRY_TIMEOUT);
    let answer = match registry.inner.links.ask(to, request, timeout).await {
        Ok(answer) => answer,
        Err(lost) => {
            registry.hint(None);
            return match lost {
                LinkError::NotSent(_) | LinkError::Refused(..) | LinkError::TooLarge { .. } => Try::NotTaken,
                LinkError::Lost(_) | LinkError::Deadline(_) => Try::Unknown,
            };
        }
    };
    match answer {
        Some(Response::Error(refusal)) => match refusal.code() {
            ErrorCode::NotOwner => {
                registry.hint((refusal.owner != 0).then_some(NodeId(refusal.owner)));
                Try::NotTaken
            }
            ErrorCode::NotReady | ErrorCode::NoOwner => Try::NotTaken,
            ErrorCode::OutcomeUnknown => Try::Unknown,
            _ => Try::Refused(refusal),
        },
        Some(response) => {
            registry.hint(Some(to));
            Try::Done(response)
        }
        None => Try::Unknown,
    }
}

/// A read point: the index up to which a linearizable read must have applied.
pub(super) async fn read_index(registry: &RegistryHandle, deadline: Instant) -> Result<u64, v1::Error> {
    loop {
        if registry.acting() {
            if let Some(index) = read_index_here(registry).await {
                return Ok(index);
            }
        } else if let Try::Done(Response::ReadIndex(answer)) =
            ask_leader(registry, Request::ReadIndex(ReadIndex {}), deadline).await
        {
            return Ok(answer.index);
        }
        if Instant::now() + RETRY_AFTER >= deadline {
            return Err(error(ErrorCode::NoOwner, "the registry has no leader that this node can reach"));
        }
        sleep(RETRY_AFTER).await;
    }
}

/// The read point of a leader; `None` if this node is not one, or has no majority.
async fn read_index_here(registry: &RegistryHandle) -> Option<u64> {
    let group = registry.group()?;
    let read = tokio::time::timeout(TRY_TIMEOUT, group.read_index()).await.ok()?;
    read.ok().map(|at| at.index)
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::registry::command;
    use weft_proto::internal::v1::{DeleteTopic, RemoveInstance};

    use super::*;

    #[test]
    fn an_instance_that_is_gone_was_removed_by_the_try_that_was_not_answered() {
        let told = |asked: Command, code| {
            let asked = command(asked);
            (repeatable(&asked), is_done(&asked, &error(code, "no")))
        };
        let remove = Command::RemoveInstance(RemoveInstance { id: 3, ..RemoveInstance::default() });
        assert_eq!(told(remove.clone(), ErrorCode::NotFound), (true, true));
        assert_eq!(told(remove, ErrorCode::PermissionDenied), (true, false));
        // Another one of that name may have been made meanwhile.
        let delete = Command::DeleteTopic(DeleteTopic::default());
        assert_eq!(told(delete, ErrorCode::NotFound), (false, false));
    }
}
