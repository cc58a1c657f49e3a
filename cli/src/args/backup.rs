//! `weft backup`.

use clap::Subcommand;

/// What a place is, for the help of each command.
const PLACES: &str = "A place is a folder or s3://BUCKET/PREFIX. Keys, region and endpoint of S3 come from the usual variables: \
AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL. With \
AWS_EC2_METADATA_DISABLED=false the machine is asked for its keys.";

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Copy everything that the cluster holds, or some topics, to a folder or an S3 store. What is there already is not written
    /// again.
    #[command(after_help = format!("{PLACES}

Examples:
  weft backup create --to /backup/weft
  weft backup create --to s3://company-backups/weft
  weft backup create --to /backup/orders --topic orders --topic payments"))]
    Create {
        /// Where it goes; a folder is made if it is not there.
        #[arg(long, value_name = "PLACE")]
        to: String,
        /// This topic alone. Repeat it for several; roles, grants and services are left out then.
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
    },
    /// List the backups of a place.
    #[command(after_help = PLACES)]
    List {
        /// Where they are.
        #[arg(long, value_name = "PLACE")]
        from: String,
    },
    /// Read everything in the backups of a place, and say what is damaged or missing: the exit code is 1 then.
    #[command(after_help = PLACES)]
    Verify {
        /// Where they are.
        #[arg(long, value_name = "PLACE")]
        from: String,
        /// This backup alone.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
    },
    /// Restore a backup, into a new cluster or under other names. If that broke off, it goes on when it is run again.
    #[command(after_help = format!("{PLACES}

Examples:
  weft backup restore --from /backup/weft
  weft backup restore --from /backup/weft --backup 20261220T020000Z-3f9a
  weft backup restore --from /backup/weft --topic orders --as orders-of-monday
  weft backup restore --from /backup/weft --prefix monday."))]
    Restore {
        /// Where it is.
        #[arg(long, value_name = "PLACE")]
        from: String,
        /// Its id; the newest if not given.
        #[arg(long, value_name = "ID")]
        backup: Option<String>,
        /// This topic alone. Repeat it for several.
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
        /// Leave this topic out, for example that of the audit. May be given several times.
        #[arg(long, value_name = "TOPIC", conflicts_with = "topics")]
        exclude: Vec<String>,
        /// Another name for that topic. It gets no handlers and no schedules.
        #[arg(long = "as", value_name = "NAME", requires = "topics", conflicts_with = "prefix")]
        name: Option<String>,
        /// What the names of topics begin with then, as `monday.`, so that they stand beside those that are there. They get no
        /// handlers and no schedules.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<String>,
        /// Another namespace for all these topics. They get no handlers and no schedules.
        #[arg(long, value_name = "NAMESPACE")]
        into: Option<String>,
        /// Put the events behind those that topics hold. Settings and groups stay as they are.
        #[arg(long)]
        append: bool,
        /// Do not read all events once before anything is changed, as after `weft backup verify`. A damaged one then ends the
        /// restore half-way.
        #[arg(long)]
        no_verify: bool,
    },
}
