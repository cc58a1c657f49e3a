//! `weft lock`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  weft lock locks nightly-report -- ./report.sh
  weft lock locks migration --wait 0s -- ./migrate.sh

The command gets the fencing token in WEFT_LOCK_TOKEN, and is killed if the lock is lost. Its child processes \
 are killed when it ends. weft exits with \
 the command's status.")]
pub struct Lock {
    /// Name of a compacted topic.
    pub topic: String,
    /// Key of the lock.
    pub key: String,
    /// How long the lock outlives a holder that stops renewing it, in whole seconds.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_ttl)]
    pub ttl: Duration,
    /// How long to wait for the lock, such as 1m. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub wait: Option<Duration>,
    /// The key's value while the lock is held, which `weft get` shows. Default: empty.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub holder: String,
    /// Command to run while the lock is held, with its arguments.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if ttl < Duration::from_secs(1) { Err("use at least 1s".to_owned()) } else { Ok(ttl) }
}
