//! Parses and runs `scenario.txt`, whose first lines describe the format.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use weft_sdk::Client;

use crate::facts::{Facts, json_values};
use crate::node::{Node, wait_until};
use crate::release::Release;
use crate::{block_on, endpoints, kafka};

/// The address of the mock instance. It is stored in the data directories, so it is fixed, on a loopback address that nothing else uses.
const INSTANCE_ADDRESS: &str = "127.87.69.70:7499";

/// The steps of one release, each with its section.
pub(crate) struct Scenario(Vec<(String, String)>);

impl Scenario {
    /// Reads the lines of a file that apply to `release`.
    pub(crate) fn read(path: &Path, release: Release) -> Result<Scenario> {
        Scenario::parse(&std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?, release)
    }

    fn parse(text: &str, release: Release) -> Result<Scenario> {
        let mut steps = Vec::new();
        let mut section = "";
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if line.starts_with('[') {
                section = line.trim_matches(['[', ']']);
                continue;
            }
            let (releases, step) = line.split_once(' ').with_context(|| format!("no command in `{line}`"))?;
            let first: u32 =
                releases.trim_end_matches('+').parse().with_context(|| format!("no release in `{line}`"))?;
            if first == release.0 || (first < release.0 && releases.ends_with('+')) {
                steps.push((section.to_owned(), step.to_owned()));
            }
        }
        Ok(Scenario(steps))
    }

    /// The steps as a file that applies to `release` only.
    pub(crate) fn to_text(&self, release: Release) -> String {
        let mut lines = Vec::new();
        for steps in self.0.chunk_by(|one, other| one.0 == other.0) {
            lines.push(format!("[{}]", steps[0].0));
            lines.extend(steps.iter().map(|(_, step)| format!("{} {step}", release.0)));
        }
        lines.join("\n") + "\n"
    }

    /// Returns the steps of these sections, in the order of the file.
    pub(crate) fn steps<'a>(&'a self, sections: &'a [&str]) -> impl Iterator<Item = Step<'a>> {
        self.0.iter().filter(|(section, _)| sections.contains(&section.as_str())).map(|(_, step)| {
            let (command, input) = step.split_once(" <<< ").unwrap_or((step, ""));
            Step { command, input }
        })
    }

    /// Runs the steps of these sections, and returns the values in their output.
    pub(crate) fn run(&self, sections: &[&str], node: &Node) -> Result<Facts> {
        let mut facts = Facts::new();
        for step in self.steps(sections) {
            let name: Vec<&str> = step.command.split(' ').take_while(|word| !word.starts_with("--")).collect();
            let mut output = step.run(node)?;
            // A group has no cursors and an unknown lag while a leadership moves.
            let is_incomplete = |output: &[Value]| output.iter().any(|it| it.get("lag").is_some_and(Value::is_null));
            if step.command.starts_with("group describe") && is_incomplete(&output) {
                output = wait_until(|| {
                    let output = step.run(node)?;
                    anyhow::ensure!(!is_incomplete(&output), "`{}` reports an unknown lag", step.command);
                    Ok(output)
                })?;
            }
            facts.extend(json_values(&name.join(" "), &output));
        }
        Ok(facts)
    }
}

/// One line of a scenario.
pub(crate) struct Step<'a> {
    pub(crate) command: &'a str,
    input: &'a str,
}

impl Step<'_> {
    /// Returns the JSON documents that the step printed.
    pub(crate) fn run(&self, node: &Node) -> Result<Vec<Value>> {
        std::fs::write(node.sandbox.path("input"), self.input.trim_matches('\'').replace("\\n", "\n"))?;
        run_step(self.command, node).with_context(|| format!("`{}` failed", self.command))
    }
}

fn run_step(command: &str, node: &Node) -> Result<Vec<Value>> {
    let words = shlex::split(&command.replace("{instance}", INSTANCE_ADDRESS)).context("unbalanced quotes")?;
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["@get", port, path] => {
            let address = if port == "admin" { &node.admin_address } else { &node.client_address };
            return Ok(vec![serde_json::from_str(&endpoints::get(address, path)?)?]);
        }
        ["@consume", topic, group, ack_deadline_ms, count] => block_on(async {
            let client = Client::connect([&node.client_address]).await?;
            let ack_deadline = Duration::from_millis(ack_deadline_ms.parse()?);
            let mut consumer = client.subscriber(topic).ack_deadline(ack_deadline).group(group).await?;
            let mut unacked = Vec::new();
            for _ in 0..count.parse::<u32>()? {
                let delivery = consumer.next().await?;
                if delivery.offset == 1 {
                    unacked.push(delivery);
                } else {
                    delivery.handle.ack_confirmed().await?;
                }
            }
            Ok(consumer.close().await?)
        })?,
        ["@park", topic, group] => block_on(async {
            let client = Client::connect([&node.client_address]).await?;
            let mut consumer = client.subscriber(topic).credit(1).group(group).await?;
            consumer.next().await?.handle.park("no such customer");
            consumer.close().await?;
            // The event reaches the dead-letter topic asynchronously.
            while !client.groups().parked(topic, group, "").await.is_ok_and(|parked| !parked.events.is_empty()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        })?,
        ["@publish-large", topic] => return node.cli(&["publish", topic, "--data", &"0123456789".repeat(10_000)]),
        ["@kafka-transaction", topic, outcome] => kafka::transaction(node, topic, outcome == "commit")?,
        ["@kafka-produce", topic] => kafka::produce(node, topic)?,
        ["@kafka-fetch", topic] => return kafka::fetch(node, topic, 0),
        ["@kafka-commit", topic, group, offset] => kafka::commit(node, topic, group, offset.parse()?, -1)?,
        [step, ..] if step.starts_with('@') => bail!("unknown built-in step"),
        _ => return node.cli(&words),
    }
    Ok(Vec::new())
}

/// Accepts and closes connections at the address of the mock instance until this process exits. Concurrent runs share the port.
pub(crate) fn serve_mock_instance() -> Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.bind(&INSTANCE_ADDRESS.parse::<SocketAddr>()?.into()).with_context(|| format!("bind {INSTANCE_ADDRESS}"))?;
    socket.listen(128)?;
    std::thread::spawn(move || while socket.accept().is_ok() {});
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_steps_of_a_release() {
        let text = "# comment\n[one]\n1 old\n1+ all\n\n[two]\n2+ new\n3+ later\n";
        let selected = |number| Scenario::parse(text, Release(number)).expect("valid").to_text(Release(number));
        assert_eq!(selected(1), "[one]\n1 old\n1 all\n");
        assert_eq!(selected(2), "[one]\n2 all\n[two]\n2 new\n");
        assert!(Scenario::parse("topic list\n", Release(1)).is_err());
    }
}
