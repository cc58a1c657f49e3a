//! Validates changes to topics without committing them.

use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::LogPosition;
use weft_cluster_registry::registry::{self, State};
use weft_host::BoxFuture;
use weft_proto::internal::v1::RegistryEntry;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::v1;

use super::{TopicAdmin, configure_command, create_command};

impl TopicAdmin {
    /// Checks that [`TopicAdmin::create`] would succeed now.
    ///
    /// # Errors
    /// Returns the error that the creation would return.
    pub fn validate_create<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CreateTopicRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move { self.dry_run(caller, create_command(request, &self.store.view().registry)?).await })
    }

    /// Checks that [`TopicAdmin::configure`] would succeed now.
    ///
    /// # Errors
    /// Returns the error that the change would return.
    pub fn validate_configure<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ConfigureTopicRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move { self.dry_run(caller, configure_command(request)?).await })
    }

    /// Applies a command to a copy of the registry, which shares its tables with the original.
    async fn dry_run(&self, caller: &Caller, command: Command) -> Result<(), v1::Error> {
        self.store.settled()?;
        let authorized = self.store.check_change(caller, &command).await;
        authorized.inspect_err(|failure| self.store.audit_denial(caller, "validate a topic", failure))?;

        let mut copy = State::clone(&*self.store.read().await?);
        if let Command::ConfigureTopic(change) = &command {
            copy.check_compacted_growth(change)?;
        }
        let applied = copy.applied().unwrap_or(LogPosition { term: 0, index: 0 });
        let entry = RegistryEntry { log_time_ms: 0, command: Some(registry::command(command)) };
        match copy.apply(LogPosition { index: applied.index + 1, ..applied }, &entry).outcome {
            Some(Outcome::Error(error)) => Err(error),
            _ => Ok(()),
        }
    }
}
