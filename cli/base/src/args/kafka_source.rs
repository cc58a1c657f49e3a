//! The flags of a mirror whose source is Apache Kafka.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub struct KafkaSourceArgs {
    /// Copy from Apache Kafka instead of Weft, through these comma-separated bootstrap brokers (host:port).
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = parse_broker)]
    #[arg(conflicts_with_all = ["from", "from_context"])]
    pub from_kafka: Vec<String>,
    /// Kafka topic to copy. Here and in --exclude-topic, * matches any text. Repeatable.
    #[arg(long = "topic", value_name = "TOPIC", requires = "from_kafka", conflicts_with_all = ["from", "from_context"])]
    pub topics: Vec<String>,
    /// Accept a Kafka user who may not describe all groups. The groups that Kafka hides get no offsets.
    #[arg(long, requires = "from_kafka", conflicts_with_all = ["from", "from_context"])]
    pub allow_hidden_groups: bool,
    /// Connect to Kafka with TLS. Trusts the system's CAs, unless --from-tls-ca is set.
    #[arg(long, requires = "from_kafka", conflicts_with_all = ["from", "from_context"])]
    pub from_tls: bool,
    /// Log in to Kafka with this SASL mechanism. oauthbearer reads an access token from --from-token-file for each connection.
    #[arg(long, value_name = "MECHANISM", ignore_case = true)]
    #[arg(conflicts_with_all = ["from", "from_context"])]
    pub from_sasl: Option<KafkaSasl>,
    /// User name for SASL at the Kafka source.
    #[arg(long, value_name = "NAME", requires = "from_sasl")]
    pub from_user: Option<String>,
    /// File whose first line is the SASL password. Defaults to the environment variable WEFT_FROM_PASSWORD.
    #[arg(long, value_name = "FILE", requires = "from_sasl")]
    pub from_password_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum KafkaSasl {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
    Oauthbearer,
}

fn parse_broker(text: &str) -> Result<String, &'static str> {
    let address = text.trim();
    if address.contains('/') || weft_common::address::host_and_port(address).is_none() {
        return Err("expected host:port without a scheme, such as kafka.example:9092");
    }
    Ok(address.to_owned())
}
