//! A Java program with Kafka's jars that takes commands as lines on its standard input.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

/// A running program, which is killed on drop.
pub(crate) struct JavaProgram {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
    _directory: TempDir,
}

/// Returns a `java` command with the heap and collector settings of Kafka's start script.
pub(super) fn java(jars: &Path) -> Command {
    let mut java = Command::new("java");
    java.args(["-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"]);
    // The tools format numbers for the locale.
    java.args(["-Duser.language=en", "-Duser.country=US", "-cp"]).arg(jars.join("*"));
    java
}

impl JavaProgram {
    /// Compiles and starts a single source file.
    pub(crate) fn start(jars: &Path, source: &str, arguments: &[String]) -> Result<JavaProgram> {
        let directory = TempDir::with_prefix("weft-bench-java-").context("create a directory for a Java program")?;
        let file = directory.path().join("Program.java");
        fs::write(&file, source)?;
        let mut command = tokio::process::Command::from(java(jars));
        command.arg(file).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().context("start java")?;
        let input = process.stdin.take().context("the standard input of java")?;
        let output = BufReader::new(process.stdout.take().context("the standard output of java")?).lines();
        Ok(JavaProgram { input, output, _process: process, _directory: directory })
    }

    /// Sends one line.
    pub(crate) async fn send(&mut self, line: &str) -> Result<()> {
        self.input.write_all(format!("{line}\n").as_bytes()).await.context("write to the Java program")
    }

    /// Reads up to a line that starts with `prefix`. Returns the lines before it, and the rest of that line.
    pub(crate) async fn read_until(&mut self, prefix: &str) -> Result<(Vec<String>, String)> {
        let mut lines = Vec::new();
        while let Some(line) = self.output.next_line().await? {
            match line.strip_prefix(prefix) {
                Some(rest) => return Ok((lines, rest.to_owned())),
                None => lines.push(line),
            }
        }
        bail!("the Java program exited after printing:\n{}", lines.join("\n"))
    }
}
