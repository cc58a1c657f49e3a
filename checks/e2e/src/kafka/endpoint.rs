//! A Kafka address with its credentials, and the jobs that clients and tools run against it.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::jobs::{Job, JobRunner, script, source_file};

/// The number of records in [`batch`].
pub(super) const BATCH_RECORDS: usize = 30;
/// The codec that leaves a client's compression setting unchanged.
pub(super) const DEFAULT_CODEC: &str = "default";

/// A Kafka client library or program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KafkaClient {
    Java,
    Confluent,
    Aiokafka,
    Kafkajs,
    FranzGo,
    Kcat,
}

impl KafkaClient {
    pub(super) const ALL: [KafkaClient; 6] =
        [Self::Java, Self::Confluent, Self::Aiokafka, Self::Kafkajs, Self::FranzGo, Self::Kcat];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Java => "java",
            Self::Confluent => "confluent-kafka",
            Self::Aiokafka => "aiokafka",
            Self::Kafkajs => "kafkajs",
            Self::FranzGo => "franz-go",
            Self::Kcat => "kcat",
        }
    }
}

/// Credentials for a listener with TLS. `ca`, `certificate` and `key` are paths.
#[derive(Clone, Serialize)]
pub(super) struct Security {
    /// `PLAIN`, `OAUTHBEARER`, `SCRAM-SHA-256`, `SCRAM-SHA-512` or `CERTIFICATE`.
    pub(super) mechanism: &'static str,
    pub(super) ca: String,
    pub(super) user: &'static str,
    /// A token, or the user's password.
    pub(super) token: String,
    pub(super) certificate: String,
    pub(super) key: String,
}

/// A record as the Java client sees it. Each character of a key or value stands for one byte (ISO 8859-1).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) key: Option<String>,
    pub(super) value: Option<String>,
    pub(super) headers: Vec<(String, Option<String>)>,
    pub(super) timestamp: Option<i64>,
}

impl Record {
    pub(super) fn new(key: &str, value: &str) -> Record {
        Record { key: Some(key.into()), value: Some(value.into()), ..Record::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct Position {
    pub(super) partition: u32,
    pub(super) offset: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct StoredRecord {
    #[serde(flatten)]
    pub(super) position: Position,
    #[serde(flatten)]
    pub(super) record: Record,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum SendResult {
    Stored(Position),
    Rejected { error: String },
}

/// A group's position in one partition.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GroupOffset {
    pub(super) committed: u64,
    pub(super) lag: u64,
}

/// Returns the keys and values that [`Endpoint::produce`] writes for a codec. Clients only compress values that shrink.
pub(super) fn batch(codec: &str) -> Vec<(String, String)> {
    let keys = (0..BATCH_RECORDS).map(|number| format!("{codec}-{number}"));
    keys.map(|key| (key.clone(), key.repeat(20))).collect()
}

#[derive(Clone)]
pub(super) struct Endpoint<'a> {
    pub(super) jobs: &'a JobRunner,
    /// Comma-separated addresses.
    pub(super) bootstrap: String,
    pub(super) security: Option<Security>,
}

impl<'a> Endpoint<'a> {
    pub(super) fn new(jobs: &'a JobRunner, addresses: &[String]) -> Endpoint<'a> {
        Endpoint { jobs, bootstrap: addresses.join(","), security: None }
    }

    /// Starts one of the jobs that `checks/e2e/kafka/README.md` describes.
    pub(super) fn start(&self, client: KafkaClient, mut request: Value) -> Result<Job> {
        let name = format!("{}-{}", client.name(), request["action"].as_str().unwrap_or_default());
        request["bootstrap"] = self.bootstrap.as_str().into();
        if request["protocol"].is_null() {
            request["protocol"] = self.jobs.protocol.name().into();
        }
        request["security"] = serde_json::to_value(&self.security)?;
        let (subcommand, program) = match client {
            KafkaClient::Java => return self.jobs.spawn_in_jvm(&name, request),
            KafkaClient::Confluent => ("python", Some("python/confluent_client.py")),
            KafkaClient::Aiokafka => ("python", Some("python/aiokafka_client.py")),
            KafkaClient::Kafkajs => ("node", Some("node/kafkajs_client.cjs")),
            KafkaClient::FranzGo => ("franz-go", None),
            KafkaClient::Kcat => return Err(anyhow!("kcat has no job program")),
        };
        self.jobs.spawn(&name, script(subcommand).args(program.map(source_file)).arg(request.to_string()))
    }

    /// Starts one of Kafka's tools. The names are those of Kafka's scripts, without `kafka-`.
    pub(super) fn tool(&self, tool: &str, args: &[&str]) -> Result<Job> {
        let arguments = [&["--bootstrap-server", self.bootstrap.as_str()], args].concat();
        self.jobs.spawn_in_jvm(tool, json!({"tool": tool, "arguments": arguments}))
    }

    /// Runs one of Kafka's tools, and returns its standard output.
    pub(super) async fn run_tool(&self, tool: &str, args: &[&str]) -> Result<String> {
        let output = self.tool(tool, args)?.output().await?;
        // The group command reports failures without an exit code.
        ensure!(!output.contains("Error: "), "{tool} {args:?} printed: {output}");
        Ok(output)
    }

    pub(super) fn kcat(&self, args: &[&str]) -> Command {
        let mut command = script("kcat");
        command.args(["-b", &self.bootstrap]);
        if let Some(security) = &self.security {
            let settings = match security.mechanism {
                "CERTIFICATE" => vec![
                    "security.protocol=SSL".to_owned(),
                    format!("ssl.certificate.location={}", security.certificate),
                    format!("ssl.key.location={}", security.key),
                ],
                mechanism => vec![
                    "security.protocol=SASL_SSL".to_owned(),
                    format!("sasl.mechanism={mechanism}"),
                    format!("sasl.username={}", security.user),
                    format!("sasl.password={}", security.token),
                ],
            };
            command.args(["-X", &format!("ssl.ca.location={}", security.ca)]);
            command.args(settings.iter().flat_map(|setting| ["-X", setting.as_str()]));
        }
        command.args(args);
        command
    }

    /// Creates a topic with Kafka's topic command. `settings` are `NAME=VALUE`.
    pub(super) async fn create_topic(&self, topic: &str, partitions: u32, settings: &[&str]) -> Result<()> {
        let partitions = partitions.to_string();
        let mut args = vec!["--create", "--topic", topic, "--partitions", &partitions];
        args.extend(settings.iter().flat_map(|setting| ["--config", *setting]));
        self.run_tool("topics", &args).await.map(drop)
    }

    /// Writes the [`batch`] of each codec, compressed with that codec.
    pub(super) async fn produce(&self, client: KafkaClient, topic: &str, codecs: &[&str]) -> Result<()> {
        let jobs = if client == KafkaClient::Kcat {
            codecs.iter().map(|codec| self.produce_with_kcat(topic, codec)).collect::<Result<_>>()?
        } else {
            let batches: BTreeMap<_, _> = codecs.iter().map(|codec| (*codec, batch(codec))).collect();
            vec![self.start(client, json!({"action": "produce", "topic": topic, "batches": batches}))?]
        };
        for job in jobs {
            job.output().await?;
            // librdkafka silently falls back to no compression if the broker's API versions look too old.
            ensure!(!job.log().contains("not compressing"), "{}", job.log());
        }
        Ok(())
    }

    fn produce_with_kcat(&self, topic: &str, codec: &str) -> Result<Job> {
        let lines: String = batch(codec).iter().map(|(key, value)| format!("{key} {value}\n")).collect();
        let input = self.jobs.write_file(&format!("{topic}.{codec}.txt"), &lines)?;
        let mut command = self.kcat(&["-P", "-t", topic, "-K", " "]);
        if codec != DEFAULT_CODEC {
            command.args(["-z", codec]);
        }
        self.jobs.spawn("kcat-produce", command.args(["-l", &input]))
    }

    /// Consumes and commits in a group. Fails unless the client receives exactly the batches of `codecs`.
    pub(super) async fn consume(&self, client: KafkaClient, topic: &str, group: &str, codecs: &[&str]) -> Result<()> {
        let count = codecs.len() * BATCH_RECORDS;
        let job = if client == KafkaClient::Kcat {
            let mut command = self.kcat(&["-G", group, "-X", "auto.offset.reset=earliest", "-f", "%k %s\n"]);
            self.jobs.spawn("kcat-consume", command.args(["-c", &count.to_string(), topic]))?
        } else {
            self.start(client, json!({"action": "consume", "topic": topic, "group": group, "count": count}))?
        };
        let output = job.output().await?;

        let mut received: Vec<&str> = output.lines().collect();
        let records = codecs.iter().flat_map(|codec| batch(codec));
        let mut expected: Vec<String> = records.map(|(key, value)| format!("{key} {value}")).collect();
        received.sort_unstable();
        expected.sort_unstable();
        let keys: Vec<_> = received.iter().filter_map(|line| line.split(' ').next()).collect();
        ensure!(received == expected, "group {group} did not receive exactly the records of {codecs:?}: {keys:?}");
        Ok(())
    }

    /// Writes records with the Java client. Returns the position or the exception of each.
    pub(super) async fn try_write(&self, topic: &str, records: &[Record]) -> Result<Vec<Result<Position>>> {
        let job = self.start(KafkaClient::Java, json!({"action": "write", "topic": topic, "records": records}))?;
        job.output().await?;
        let results = job.json_lines::<SendResult>()?.into_iter().map(|result| match result {
            SendResult::Stored(position) => Ok(position),
            SendResult::Rejected { error } => Err(anyhow!(error)),
        });
        Ok(results.collect())
    }

    pub(super) async fn write(&self, topic: &str, records: &[Record]) -> Result<Vec<Position>> {
        self.try_write(topic, records).await?.into_iter().collect()
    }

    /// Reads a whole topic with the Java client.
    pub(super) async fn read(&self, topic: &str) -> Result<Vec<StoredRecord>> {
        let job = self.start(KafkaClient::Java, json!({"action": "read", "topic": topic}))?;
        job.output().await?;
        job.json_lines()
    }

    /// Returns the committed offsets of a group with one topic by partition, as Kafka's group command prints them.
    pub(super) async fn group_offsets(&self, group: &str) -> Result<BTreeMap<u32, GroupOffset>> {
        let table = self.run_tool("consumer-groups", &["--describe", "--group", group]).await?;
        let parse = |line: &str| {
            // The columns are group, topic, partition, committed offset, end offset and lag.
            let cells: Vec<&str> = line.split_whitespace().collect();
            let [_, _, partition, committed, _, lag, ..] = cells[..] else { return None };
            Some((partition.parse().ok()?, GroupOffset { committed: committed.parse().ok()?, lag: lag.parse().ok()? }))
        };
        Ok(table.lines().filter_map(parse).collect())
    }
}
