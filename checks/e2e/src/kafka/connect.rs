//! A pipeline in standalone Kafka Connect: a source copies a file's lines to a topic, and a sink copies them to another file.

use std::fs;

use anyhow::{Result, ensure};
use weft_e2e::cluster::free_ports;

use super::endpoint::Endpoint;
use super::jobs::{Job, eventually, script};

const TOPIC: &str = "connect.lines";
/// The group of the connector `sink`.
const GROUP: &str = "connect-sink";
const LINES_PER_RUN: usize = 500;

/// Runs the worker twice. The second one must resume where the first has committed.
pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    let mut lines = String::new();
    for run in 1..=2 {
        lines.extend((0..LINES_PER_RUN).map(|number| format!("line {number} of run {run}\n")));
        let input = kafka.jobs.write_file("connect-input.txt", &lines)?;
        let output = kafka.jobs.path("connect-output.txt");
        let worker = start_worker(kafka, &input, &output)?;
        eventually(async || {
            worker.check_running()?;
            let copied = fs::read_to_string(&output)?;
            ensure!(copied == lines, "run {run}: the sink has written {} lines", copied.lines().count());
            let offsets = kafka.group_offsets(GROUP).await?;
            let committed = offsets.get(&0).map(|offset| offset.committed as usize);
            ensure!(committed == Some(run * LINES_PER_RUN), "run {run}: the sink has committed {offsets:?}");
            Ok(())
        })
        .await?;
        worker.terminate().await?;
    }
    Ok(())
}

fn start_worker(kafka: &Endpoint<'_>, input: &str, output: &str) -> Result<Job> {
    let jobs = kafka.jobs;
    let worker = [
        format!("bootstrap.servers={}", kafka.bootstrap),
        format!("listeners=http://127.0.0.1:{}", free_ports(1)?[0]),
        format!("offset.storage.file.filename={}", jobs.path("connect-offsets")),
        "offset.flush.interval.ms=500".into(),
        "key.converter=org.apache.kafka.connect.json.JsonConverter".into(),
        "value.converter=org.apache.kafka.connect.json.JsonConverter".into(),
        "plugin.discovery=service_load".into(),
    ];
    // The source creates its topic.
    let source = format!(
        "name=source\nconnector.class=FileStreamSource\nfile={input}\ntopic={TOPIC}\n\
         topic.creation.default.partitions=1\ntopic.creation.default.replication.factor=-1\n"
    );
    let sink = format!("name=sink\nconnector.class=FileStreamSink\nfile={output}\ntopics={TOPIC}\n");

    let mut command = script("connect");
    command.arg(jobs.write_file("connect-worker.properties", &worker.join("\n"))?);
    command.arg(jobs.write_file("connect-source.properties", &source)?);
    command.arg(jobs.write_file("connect-sink.properties", &sink)?);
    jobs.spawn("connect", &mut command)
}
