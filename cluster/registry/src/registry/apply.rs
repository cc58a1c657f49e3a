//! Applies commands. The same entries in the same order produce the same state on every node.

use weft_cluster_base::Feature;
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::{LogPosition, Millis};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{Done, RegistryEntry, RegistryOutcome};
use weft_proto::v1::{Error, ErrorCode};

use super::State;
use super::level::level_of;
use super::limits::FEATURE_LEVEL;

/// A command's outcome, or the reason for its rejection. A rejected command has changed nothing.
pub(super) type CommandResult = Result<Outcome, Error>;

/// The success of a command that returns no record.
pub(super) const DONE: CommandResult = Ok(Outcome::Done(Done {}));

/// The error for a command that is invalid in any state.
pub(super) fn invalid(message: impl Into<String>) -> Error {
    error(ErrorCode::InvalidArgument, message)
}

/// The error for a command that the current state does not allow.
pub(super) fn failed_precondition(message: impl Into<String>) -> Error {
    error(ErrorCode::FailedPrecondition, message)
}

/// The error for a command that would take a table over its limit.
pub(super) fn full(limit: &str, max: impl TryInto<u64> + std::fmt::Display) -> Error {
    let message = format!("the registry has reached its limit of {max} {limit}");
    let name = format!("{}_max", limit.to_lowercase().replace(' ', "_"));
    over(ErrorCode::Overloaded, name, max.try_into().unwrap_or(u64::MAX), message)
}

impl State {
    /// Applies one committed entry and returns its outcome.
    ///
    /// A rejected command changes only `applied` and the log time. An entry at or before `applied` gets an error and
    /// changes nothing. A command that already succeeded under the same ID gets its original outcome and index.
    ///
    /// Errors in the outcome include INVALID_ARGUMENT, TOPIC_EXISTS, UNKNOWN_TOPIC, UNKNOWN_GROUP, NOT_FOUND,
    /// FAILED_PRECONDITION (also for a plan based on another version of the shard table), FEATURE_LEVEL (the command
    /// needs a higher level, or is unknown to this version) and OVERLOADED (a table's limit).
    pub fn apply(&mut self, at: LogPosition, entry: &RegistryEntry) -> RegistryOutcome {
        let outcome = |answer: CommandResult| RegistryOutcome {
            index: at.index,
            outcome: Some(answer.unwrap_or_else(Outcome::Error)),
        };
        if let Some(applied) = self.applied.filter(|applied| at.index <= applied.index) {
            let message = format!("entry {at} was applied before: the registry is at {applied}");
            return outcome(Err(error(ErrorCode::Internal, message)));
        }
        self.applied = Some(at);
        self.log_time = self.log_time.max(Millis(entry.log_time_ms));
        let id = entry.command.as_ref().map_or(0, |command| command.id);
        if let Some(answered) = self.recent_outcomes.get(id) {
            return answered.clone();
        }
        let outcome = outcome(self.run(entry));
        self.recent_outcomes.record(id, self.log_time, &outcome);
        outcome
    }

    /// Applies a blank or membership entry, which only advances `applied`.
    pub fn apply_raft_entry(&mut self, at: LogPosition) {
        if self.applied.is_none_or(|applied| at.index > applied.index) {
            self.applied = Some(at);
        }
    }

    /// Whether the cluster's feature level includes `feature`.
    pub fn supports(&self, feature: Feature) -> bool {
        self.level >= feature.level()
    }

    /// Checks that the cluster's feature level includes `feature`.
    ///
    /// # Errors
    /// FEATURE_LEVEL, with upgrade instructions.
    pub fn require(&self, feature: Feature) -> Result<(), Error> {
        self.require_level(feature.level())
    }

    /// Checks that the cluster runs at `level` or higher. Data of a higher level must not be written, because some
    /// nodes may not understand it.
    ///
    /// # Errors
    /// FEATURE_LEVEL, with upgrade instructions.
    pub fn require_level(&self, level: u32) -> Result<(), Error> {
        if level <= self.level {
            return Ok(());
        }
        let message = format!(
            "this needs feature level {level}, and the cluster runs at {}: upgrade all nodes, then `weft cluster upgrade \
             finalize`",
            self.level
        );
        Err(error(ErrorCode::FeatureLevel, message))
    }

    fn run(&mut self, entry: &RegistryEntry) -> CommandResult {
        let command = entry.command.as_ref();
        let Some((level, command)) = command.and_then(|it| it.command.as_ref().map(|command| (it.level, command)))
        else {
            return Err(error(
                ErrorCode::FeatureLevel,
                format!("the command is unknown to this version, which supports feature level {FEATURE_LEVEL}"),
            ));
        };
        if let Command::Bootstrap(bootstrap) = command {
            return self.bootstrap(level, bootstrap);
        }
        if self.cluster_id == 0 {
            return Err(failed_precondition("the cluster is not bootstrapped yet"));
        }
        self.require_level(level.max(level_of(command)))?;
        if self.supports(Feature::TopicRules) {
            self.check_feature_rules(command)?;
            self.check_call_topics(command)?;
        }
        self.check_writable(command)?;
        match command {
            Command::Bootstrap(_) => Err(failed_precondition("the cluster is already bootstrapped")),
            Command::Recover(command) => self.recover(command),
            Command::RegisterNode(command) => self.register_node(command),
            Command::DrainNode(command) => self.drain_node(command),
            Command::RemoveNode(command) => self.remove_node(command),
            Command::EdgesLost(command) => self.edges_lost(command),
            Command::RewindLogTime(_) => {
                self.log_time = Millis(entry.log_time_ms);
                self.rewind_schedules();
                DONE
            }
            Command::AnnounceAgent(agent) => self.announce_agent(agent),
            Command::ForgetAgents(command) => self.forget_agents(command),
            Command::AnnounceKafkaBroker(command) => self.announce_kafka_broker(command),
            Command::CreateTopic(command) => self.create_topic(command),
            Command::ConfigureTopic(command) => self.configure_topic(command),
            Command::MarkTopic(command) => self.mark_topic(command),
            Command::RestoreTokens(command) => self.restore_tokens(command),
            Command::RestoreTopics(command) => self.restore_topics(command),
            Command::RecordBackup(_) => {
                self.last_backup = self.log_time;
                DONE
            }
            Command::ChangeMirror(command) => self.change_mirror(command),
            Command::SetWriteMode(command) => self.set_write_mode(command),
            Command::DeleteTopic(command) => self.delete_topic(command),
            Command::OpenProducer(command) => self.open_producer(command),
            Command::CreateGroup(command) => self.create_group(command),
            Command::DeleteGroup(command) => self.delete_group(command),
            Command::ConfigureGroup(command) => self.configure_group(command),
            Command::BindHandler(command) => self.bind_handler(command),
            Command::ObserversSeen(command) => self.observers_seen(command),
            Command::PlanShards(command) => self.plan_shards(command),
            Command::PlanBalance(command) => self.plan_balance(command),
            Command::ChangePlacement(command) => self.change_placement(command),
            Command::ShardMoved(command) => self.shard_moved(command),
            Command::ReplaceReplica(command) => self.replace_replica(command),
            Command::PlanSeats(command) => self.plan_seats(command),
            Command::SeatsTaken(command) => self.seats_taken(command),
            Command::PreferLeader(command) => self.prefer_leader(command),
            Command::SetFeatureLevel(command) => self.set_feature_level(command),
            Command::PutInstance(command) => self.put_instance(command),
            Command::RemoveInstance(command) => self.remove_instance(command),
            Command::InstanceHealth(command) => self.instance_health(command),
            Command::RehomeInstances(command) => self.rehome_instances(command),
            Command::ConfigureService(command) => self.configure_service(command),
            Command::DeclareService(command) => self.declare_service(command),
            Command::MoveSlots(command) => self.move_slots(command),
            Command::ReleaseSlots(command) => self.release_slots(command),
            Command::CreateSchedule(command) => self.create_schedule(command),
            Command::PauseSchedule(command) => self.pause_schedule(command),
            Command::DeleteSchedule(command) => self.delete_schedule(command),
            Command::SetSchema(command) => self.set_schema(command),
            Command::DeleteSchema(command) => self.delete_schema(command),
            Command::AlterUser(command) => self.users.alter(command, self.level),
            Command::DeleteUser(command) => self.users.delete(&command.name),
            Command::RestoreUsers(command) => self.users.restore(command, self.level),
            Command::SetRole(command) => self.set_role(command.role.as_ref()),
            Command::DeleteRole(command) => self.delete_role(&command.name),
            Command::GrantRole(command) => self.grant_role(command),
            Command::PutToken(command) => self.put_token(command),
            Command::RevokeToken(command) => self.revoke_token(command),
            Command::SetAccessMode(command) => {
                self.enforces_access = command.is_enforced;
                DONE
            }
            Command::SetQuota(command) => self.set_quota(command.quota.as_ref()),
            Command::BytesStored(command) => self.bytes_stored(command),
        }
    }
}
