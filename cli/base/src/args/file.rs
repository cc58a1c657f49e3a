//! `weft file`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{AckLevel, parse_time};

#[derive(Debug, Subcommand)]
pub enum File {
    /// Upload a file to a topic.
    ///
    /// If a node fails, the upload resumes on another node.
    #[command(after_help = "Examples:
  weft file upload files report.pdf
  weft file upload files report.pdf --ack handled --groups scan
  tar c photos | weft file upload files - --name photos.tar

Output with --json (the event that subscribers receive, and its publish acknowledgement):
  {\"id\":\"3-0-19\",\"name\":\"report.pdf\",\"media_type\":\"…\",\"size\":1048576,\"sha256\":\"…\",\"receipt\":{…}}")]
    Upload(Upload),
    /// Download a file and verify its SHA-256.
    ///
    /// The file is written to PATH.part and renamed once it is complete and verified.
    #[command(after_help = "Examples:
  weft file download 3-0-19
  weft file download 3-0-19 --out - | tar t")]
    Download {
        /// File ID or upload ID.
        id: String,
        /// Output file (overwritten if it exists), directory, or - for stdout. Default: the file's own name in the
        /// current directory, unless that exists.
        #[arg(long, value_name = "PATH")]
        out: Option<PathBuf>,
    },
    /// List the files in a topic.
    List {
        /// Topic name.
        topic: String,
    },
    /// Show a file's metadata or the progress of its upload.
    Describe {
        /// File ID or upload ID.
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct Upload {
    /// Topic name.
    pub topic: String,
    /// File to upload. Use - for stdin; such an upload cannot be resumed.
    pub path: PathBuf,
    /// File name to store. Default: the local file name.
    #[arg(long)]
    pub name: Option<String>,
    /// Media type of the file, such as application/pdf.
    #[arg(long = "type", value_name = "TYPE", default_value = "application/octet-stream")]
    pub media_type: String,
    /// Resume the interrupted upload with this ID. Default: start a new upload.
    #[arg(long, value_name = "ID", conflicts_with_all = ["name", "media_type"])]
    pub resume: Option<String>,
    /// Acknowledgement level to wait for.
    #[arg(long, value_enum, default_value = "committed")]
    pub ack: AckLevel,
    /// With --ack handled: consumer groups to wait for, separated by commas. Default: all groups of the topic.
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    pub groups: Vec<String>,
    /// With --ack handled: maximum time to wait for the groups, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_time)]
    pub handled_timeout: Duration,
}
