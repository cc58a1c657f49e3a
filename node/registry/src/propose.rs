//! Routes commands and linearizable reads to the registry leader, through failovers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::{error, not_owner};
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::operate::migration_problem;
use weft_host::BoxFuture;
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

/// The delay between attempts.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The time for which one attempt waits for the leader's response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of one attempt.
enum Attempt<T> {
    Done(T),
    Rejected(v1::Error),
    /// The command has not taken effect, and never will.
    NotApplied,
    /// The command may or may not take effect.
    Unknown,
}

/// Whether a command is idempotent. Other commands get an ID, by which the registry deduplicates their retries.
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

/// Whether a command may be proposed below the serving level. Replicas would apply any other by the rules of an earlier release.
fn is_part_of_migration(command: &RegistryCommand) -> bool {
    matches!(command.command, Some(Command::RegisterNode(_) | Command::RemoveNode(_) | Command::SetFeatureLevel(_)))
}

/// Whether an error shows that an earlier attempt succeeded: the instance to remove is already gone.
fn is_done(command: &RegistryCommand, rejection: &v1::Error) -> bool {
    matches!(command.command, Some(Command::RemoveInstance(_))) && rejection.code() == ErrorCode::NotFound
}

pub(super) async fn propose(
    registry: &RegistryHandle,
    caller: &Caller,
    mut command: RegistryCommand,
    deadline: Instant,
) -> Result<RegistryOutcome, v1::Error> {
    if !repeatable(&command) {
        command.id = registry.next_command_id();
    }
    let mut unknown = false;
    loop {
        match attempt(registry, caller, &command, deadline).await {
            Attempt::Done(RegistryOutcome { index, outcome: Some(Outcome::Error(rejection)) }) => {
                weft_host::capacity::record(&rejection);
                return match unknown && is_done(&command, &rejection) {
                    true => Ok(RegistryOutcome { index, outcome: Some(Outcome::Done(Done {})) }),
                    false => Err(rejection),
                };
            }
            Attempt::Done(outcome) => return Ok(outcome),
            Attempt::Rejected(rejection) => return Err(rejection),
            Attempt::NotApplied => {}
            Attempt::Unknown => unknown = true,
        }
        let is_last_attempt = Instant::now() + RETRY_AFTER >= deadline;
        if unknown && is_last_attempt {
            return Err(error(ErrorCode::OutcomeUnknown, "the registry leader was lost before it responded"));
        }
        if is_last_attempt {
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
pub fn serve<'a>(
    registry: &'a RegistryHandle,
    caller: &'a Caller,
    command: RegistryCommand,
) -> BoxFuture<'a, Result<RegistryOutcome, v1::Error>> {
    Box::pin(async move {
        match propose_locally(registry, caller, &command).await {
            Attempt::Done(outcome) => Ok(outcome),
            Attempt::Rejected(rejection) => Err(rejection),
            Attempt::NotApplied => Err(not_leader_error(registry)),
            Attempt::Unknown => Err(error(ErrorCode::OutcomeUnknown, "leadership was lost before the commit")),
        }
    })
}

/// Returns this node's read point for a peer.
///
/// # Errors
///
/// `NOT_OWNER` if this node does not lead the registry or has no quorum.
pub fn serve_read_index(registry: &RegistryHandle) -> BoxFuture<'_, Result<u64, v1::Error>> {
    Box::pin(async move { read_index_here(registry).await.ok_or_else(|| not_leader_error(registry)) })
}

fn not_leader_error(registry: &RegistryHandle) -> v1::Error {
    let leader = registry.leader().filter(|leader| *leader != registry.inner.me);
    not_owner(leader, "this node does not lead the registry")
}

async fn attempt(
    registry: &RegistryHandle,
    caller: &Caller,
    command: &RegistryCommand,
    deadline: Instant,
) -> Attempt<RegistryOutcome> {
    if registry.acting() {
        return propose_locally(registry, caller, command).await;
    }
    let propose = RegistryPropose { command: Some(command.clone()), caller: caller.to_wire() };
    let request = Request::RegistryPropose(propose);
    match send_to_leader(registry, request, deadline).await {
        Attempt::Done(Response::Registry(outcome)) => Attempt::Done(outcome),
        Attempt::Done(_) => Attempt::Unknown,
        Attempt::Rejected(rejection) => Attempt::Rejected(rejection),
        Attempt::NotApplied => Attempt::NotApplied,
        Attempt::Unknown => Attempt::Unknown,
    }
}

/// Proposes a command on this node's replica. `caller` is used only to log a rejection.
async fn propose_locally(
    registry: &RegistryHandle,
    caller: &Caller,
    command: &RegistryCommand,
) -> Attempt<RegistryOutcome> {
    let Some(group) = registry.group() else { return Attempt::NotApplied };
    let state = registry.state();
    if state.cluster_id() != 0
        && let Err(rejection) = state.require_level(command.level)
    {
        return Attempt::Rejected(rejection);
    }
    if let Some(problem) = migration_problem(&state)
        && !is_part_of_migration(command)
    {
        return Attempt::Rejected(error(ErrorCode::NotReady, problem));
    }
    if let Some(command) = &command.command
        && let Err(rejection) = state.check_size(command, registry.inner.encoded_bytes.load(Ordering::Relaxed))
    {
        weft_host::capacity::record(&rejection);
        return Attempt::Rejected(rejection);
    }
    let voters = || group.voters().into_values().collect();
    let log_time = registry.inner.links.log_time(registry.state().log_time(), voters);
    let entry = RegistryEntry { log_time_ms: log_time.0, command: Some(command.clone()) };
    match tokio::time::timeout(ATTEMPT_TIMEOUT, group.propose::<RegistryOutcome>(weft_raft::Command::of(&entry))).await
    {
        Ok(Ok(committed)) => match committed.applied {
            Some(outcome) => {
                if let Some(Outcome::Error(rejection)) = &outcome.outcome {
                    tracing::debug!(%caller, reason = rejection.message, "the registry rejected a command");
                }
                Attempt::Done(outcome)
            }
            None => Attempt::Unknown,
        },
        Ok(Err(ProposeError::NotLeader(leader))) => {
            registry.hint(leader);
            Attempt::NotApplied
        }
        Ok(Err(ProposeError::Stopped(_))) => Attempt::NotApplied,
        Ok(Err(ProposeError::Unknown)) | Err(_) => Attempt::Unknown,
    }
}

async fn send_to_leader(registry: &RegistryHandle, request: Request, deadline: Instant) -> Attempt<Response> {
    let known = registry.leader().filter(|leader| *leader != registry.inner.me);
    let Some(to) = known.or_else(|| registry.next_peer()) else { return Attempt::NotApplied };
    let timeout = deadline.saturating_duration_since(Instant::now()).min(ATTEMPT_TIMEOUT);
    let reply = match registry.inner.links.control_request(to, request, timeout).await {
        Ok(reply) => reply,
        Err(lost) => {
            registry.hint(None);
            return match lost {
                LinkError::NotSent(_) | LinkError::Refused(..) | LinkError::TooLarge { .. } => Attempt::NotApplied,
                LinkError::Lost(_) | LinkError::Deadline(_) => Attempt::Unknown,
            };
        }
    };
    match reply {
        Some(Response::Error(rejection)) => match rejection.code() {
            ErrorCode::NotOwner => {
                registry.hint((rejection.owner != 0).then_some(NodeId(rejection.owner)));
                Attempt::NotApplied
            }
            ErrorCode::NotReady | ErrorCode::NoOwner => Attempt::NotApplied,
            ErrorCode::OutcomeUnknown => Attempt::Unknown,
            _ => Attempt::Rejected(rejection),
        },
        Some(response) => {
            registry.hint(Some(to));
            Attempt::Done(response)
        }
        None => Attempt::Unknown,
    }
}

/// Returns the index that a linearizable read must wait for, from the leader.
pub(super) async fn read_index(registry: &RegistryHandle, deadline: Instant) -> Result<u64, v1::Error> {
    loop {
        if registry.acting() {
            if let Some(index) = read_index_here(registry).await {
                return Ok(index);
            }
        } else if let Attempt::Done(Response::ReadIndex(reply)) =
            send_to_leader(registry, Request::ReadIndex(ReadIndex {}), deadline).await
        {
            return Ok(reply.index);
        }
        if Instant::now() + RETRY_AFTER >= deadline {
            return Err(error(ErrorCode::NoOwner, "the registry has no leader that this node can reach"));
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Returns this node's read index, or `None` if it is not the leader or has no quorum.
async fn read_index_here(registry: &RegistryHandle) -> Option<u64> {
    let group = registry.group()?;
    let read = tokio::time::timeout(ATTEMPT_TIMEOUT, group.read_index()).await.ok()?;
    read.ok().map(|at| at.index)
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::registry::command;
    use weft_proto::internal::v1::{DeleteTopic, RemoveInstance};

    use super::*;

    #[test]
    fn not_found_after_unknown_outcome_means_instance_was_removed() {
        let classify = |proposed: Command, code| {
            let proposed = command(proposed);
            (repeatable(&proposed), is_done(&proposed, &error(code, "no")))
        };
        let remove = Command::RemoveInstance(RemoveInstance { id: 3, ..RemoveInstance::default() });
        assert_eq!(classify(remove.clone(), ErrorCode::NotFound), (true, true));
        assert_eq!(classify(remove, ErrorCode::PermissionDenied), (true, false));
        // Deleting a topic is not idempotent, because one with the same name may have been created meanwhile.
        let delete = Command::DeleteTopic(DeleteTopic::default());
        assert_eq!(classify(delete, ErrorCode::NotFound), (false, false));
    }
}
