//! Reloads the configuration on SIGHUP. Applies the keys that can change at run time, and logs those that need a
//! restart.

use std::sync::Arc;

use serde_json::Value;
use tokio::signal::unix::Signal;
use tokio::sync::Notify;
use weft_cli_base::args::Start;
use weft_cli_base::failure::Failure;
use weft_node::LogLevels;
use weft_node::config::Config;

use super::config::{self, CheckedConfig};
use super::supervisor::Supervisor;

/// The only key that can change at run time. Certificates are reloaded from their files, which needs no key to change.
const RELOADABLE_KEY: &str = "log.filter";

/// The state that the SIGHUP handler needs.
pub(super) struct Reload {
    /// The arguments of `weft start`.
    pub(super) start: Start,
    /// The configuration in effect.
    pub(super) config: Config,
    pub(super) levels: LogLevels,
    /// Triggers a reload of the certificate files.
    pub(super) reload_certificates: Arc<Notify>,
    pub(super) supervisor: Supervisor,
}

impl Reload {
    /// Reloads the configuration on every SIGHUP, for the life of the process.
    pub(super) async fn run(mut self, mut hangups: Signal) {
        let supervisor = self.supervisor.clone();
        while hangups.recv().await.is_some() {
            supervisor.around_reload(self.reload_once()).await;
        }
    }

    async fn reload_once(&mut self) {
        let start = self.start.clone();
        let read =
            tokio::task::spawn_blocking(move || config::examine(&start).map(|CheckedConfig { config, .. }| config));
        match read.await.unwrap_or_else(|error| Err(Failure::failed(error.to_string()))) {
            Ok(config) => self.apply(&config),
            Err(failure) => {
                tracing::error!("SIGHUP: the configuration is invalid and was not applied: {}", failure.message)
            }
        }
    }

    fn apply(&mut self, new: &Config) {
        self.reload_certificates.notify_waiters();
        let changed = changed(&self.config, new);
        let (live, needs_restart): (Vec<String>, Vec<String>) =
            changed.into_iter().partition(|key| key == RELOADABLE_KEY);
        if !live.is_empty() {
            match self.levels.set(&new.log.filter) {
                Ok(()) => self.config.log.filter.clone_from(&new.log.filter),
                Err(reason) => tracing::error!("SIGHUP: {reason}"),
            }
        }
        tracing::info!(
            filter = self.config.log.filter,
            "SIGHUP: reloading certificate files; log.filter is {}",
            if live.is_empty() { "unchanged" } else { "updated" },
        );
        if !needs_restart.is_empty() {
            tracing::warn!(
                keys = needs_restart.join(", "),
                "SIGHUP: these changed keys take effect only after a restart"
            );
        }
    }
}

/// Returns the dotted paths of the keys whose values differ, such as `link.mtu`.
fn changed(old: &Config, new: &Config) -> Vec<String> {
    let value = |config: &Config| serde_json::to_value(config).unwrap_or_default();
    let mut keys = Vec::new();
    compare("", &value(old), &value(new), &mut keys);
    keys
}

fn compare(key: &str, old: &Value, new: &Value, keys: &mut Vec<String>) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in new {
                let key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                compare(&key, old.get(name).unwrap_or(&Value::Null), value, keys);
            }
        }
        _ if old != new => keys.push(key.to_owned()),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_keys_are_named_in_full() {
        let old = Config::default();
        let mut new = old.clone();
        assert_eq!(changed(&old, &new), Vec::<String>::new());
        new.link.mtu += 1;
        new.log.filter = "debug".into();
        new.node.seeds.push("a:1".into());
        let mut keys = changed(&old, &new);
        keys.sort();
        assert_eq!(keys, ["link.mtu", "log.filter", "node.seeds"]);
    }
}
