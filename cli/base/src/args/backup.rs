//! `weft backup`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::time::parse_date;
use crate::failure::Failure;

/// Explains backup locations in the help of each command.
const LOCATIONS: &str = "A backup location is a directory or s3://BUCKET/PREFIX. S3 is configured with the environment \
 variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL. Set \
 AWS_EC2_METADATA_DISABLED=false to get credentials from the instance metadata service. AWS_TIMEOUT (such as 90s) limits each request, and \
 HTTPS_PROXY, HTTP_PROXY and NO_PROXY select a proxy.";

/// The key of an encrypted backup location.
#[derive(Debug, Args)]
pub struct BackupKeyArgs {
    /// File from `age-keygen` with the key that encrypts the location. Default: no encryption.
    #[arg(long, value_name = "FILE", env = "WEFT_BACKUP_KEY_FILE", hide_env_values = true)]
    pub key_file: Option<PathBuf>,
}

/// Whether a restored or promoted cluster replaces the original.
#[derive(Debug, Args)]
pub struct RecoveryPurpose {
    /// This cluster replaces the original: handlers, schedules and queued calls run at once. A promotion also makes a Weft
    /// source read-only as soon as `weft mirror run` can reach it.
    #[arg(long)]
    pub takeover: bool,
    /// The original stays in service: leave it alone, and start as with --paused.
    #[arg(long, conflicts_with = "takeover")]
    pub rehearsal: bool,
    /// Leave handlers, schedules and queued calls paused, and print the commands that resume them. Without --takeover, this
    /// is a rehearsal.
    #[arg(long)]
    pub paused: bool,
}

impl RecoveryPurpose {
    /// Returns whether the cluster starts paused.
    ///
    /// # Errors
    /// No flag is set. Neither choice is safe as a default.
    pub fn starts_paused(&self) -> Result<bool, Failure> {
        if !(self.takeover || self.rehearsal || self.paused) {
            return Err(Failure::invalid(
                "pass --takeover if this cluster replaces the original, or --rehearsal to keep it from calling handlers and \
                 running schedules",
            ));
        }
        Ok(self.rehearsal || self.paused)
    }
}

#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Back up the cluster or selected topics.
    ///
    /// Backups are incremental: data that is already at the location is not written again. Exits with status 3 if the backup
    /// was written but is incomplete, as with lost events, or if the cluster is a standby or has been replaced by one.
    #[command(after_help = format!("{LOCATIONS}

Examples:
  weft backup create --to /backup/weft
  weft backup create --to s3://company-backups/weft
  weft backup create --to /backup/orders --topic orders --topic payments"))]
    Create {
        /// Backup location. A directory is created if it does not exist.
        #[arg(long, value_name = "LOCATION")]
        to: String,
        #[command(flatten)]
        key: BackupKeyArgs,
        /// Back up only this topic, without roles, grants and services. Repeatable. Default: the whole cluster.
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
        /// Omit everything that can hold a secret: tokens, users, idempotency keys, queued calls and the URLs of webhooks. After a
        /// restore, clients then need new credentials, and webhooks must be bound again.
        #[arg(long)]
        no_credentials: bool,
    },
    /// Delete old backups, and the data that no remaining backup needs.
    ///
    /// The newest backup of each cluster, and of each selection of topics, is always kept. Backups may run at the same time.
    #[command(after_help = format!("{LOCATIONS}

Examples:
  weft backup prune --from /backup/weft --keep-last 7
  weft backup prune --from /backup/weft --keep-within 30d --dry-run"))]
    Prune {
        /// Backup location.
        #[arg(long, value_name = "LOCATION")]
        from: String,
        #[command(flatten)]
        key: BackupKeyArgs,
        /// Keep this many of the newest backups of each cluster and selection of topics. Default with --keep-within: 1.
        #[arg(long, value_name = "COUNT", required_unless_present = "keep_within")]
        keep_last: Option<NonZeroUsize>,
        /// Also keep all backups that are younger than this, such as 30d. Default: only --keep-last applies.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        keep_within: Option<Duration>,
        /// List the backups that would be deleted, and delete nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// List the backups at a location.
    #[command(after_help = LOCATIONS)]
    List {
        /// Backup location.
        #[arg(long, value_name = "LOCATION")]
        from: String,
        #[command(flatten)]
        key: BackupKeyArgs,
    },
    /// Check backups for corrupt or missing files.
    ///
    /// Reads every file, and exits with status 1 if any is corrupt or missing.
    #[command(after_help = LOCATIONS)]
    Verify {
        /// Backup location.
        #[arg(long, value_name = "LOCATION")]
        from: String,
        #[command(flatten)]
        key: BackupKeyArgs,
        /// Verify only the backup with this ID. Default: all backups.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
    },
    /// Restore a backup into a new cluster or under new topic names.
    ///
    /// Requires --takeover or --rehearsal, unless it makes copies or appends. If a restore is interrupted, run the same command again to resume it.
    #[command(after_help = format!("{LOCATIONS}

Examples:
  weft backup restore --from /backup/weft --takeover
  weft backup restore --from /backup/weft --backup 20261220T020000Z-3f9a --rehearsal
  weft backup restore --from /backup/weft --until 2026-12-20T14:29:00Z --takeover --paused
  weft backup restore --from /backup/weft --topic orders --as orders-monday
  weft backup restore --from /backup/weft --prefix monday."))]
    Restore {
        /// Backup location.
        #[arg(long, value_name = "LOCATION")]
        from: String,
        #[command(flatten)]
        key: BackupKeyArgs,
        /// ID of the backup to restore. Default: the newest full one, or with --until the newest before that time.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        /// Restore the events that were stored up to this time, such as 2026-12-20T14:29:00Z. It needs a backup before and
        /// one after that time. Definitions, group positions and compacted topics come from the earlier one.
        #[arg(long, value_name = "DATE", value_parser = parse_date)]
        until: Option<i64>,
        #[command(flatten)]
        purpose: RecoveryPurpose,
        /// Restore only this topic, given as NAME or NAMESPACE/NAME. Repeatable. Default: everything in the backup.
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
        /// Do not restore this topic. Repeatable.
        #[arg(long, value_name = "TOPIC", conflicts_with = "topics")]
        exclude: Vec<String>,
        /// Restore the single --topic under this name, without its handlers and schedules. Default: its original name.
        #[arg(long = "as", value_name = "NAME", requires = "topics", conflicts_with = "prefix")]
        name: Option<String>,
        /// Add this prefix, such as `monday.`, to the names of restored topics. Handlers and schedules are not
        /// restored.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<String>,
        /// Restore the topics into this namespace, without their handlers and schedules. Default: their original
        /// namespaces.
        #[arg(long, value_name = "NAMESPACE")]
        into: Option<String>,
        /// Append the events to existing topics, with new offsets and times. Their settings and consumer groups are not changed.
        #[arg(long, conflicts_with_all = ["rehearsal", "paused"])]
        append: bool,
        /// Skip verifying the backup before restoring. A corrupt file then stops the restore partway.
        #[arg(long)]
        no_verify: bool,
        /// Do not restore retention policies. Events keep their original times, so a policy would delete those that have
        /// become too old since the backup.
        #[arg(long, conflicts_with = "append")]
        no_retention: bool,
        /// Restore retention policies even if they delete restored events at once. Default: such a restore fails, and copies
        /// get no limits of age, size or acks.
        #[arg(long, conflicts_with_all = ["append", "no_retention"])]
        apply_retention: bool,
        /// Restore roles and credentials although the cluster has its own topics, is a standby, or is the backup's source.
        #[arg(long)]
        allow_own_topics: bool,
        /// Do not restore tokens, users, idempotency keys, queued calls or webhooks.
        #[arg(long)]
        no_credentials: bool,
    },
}
