//! File uploads and downloads with the CLI, over connections that break partway.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{command, weft};

use super::REFUSED_MAX;

/// The file's size: several times the data that a connection may have in flight.
const FILE_BYTES: usize = 24 << 20;
/// A connection breaks after this many bytes.
const CUT_BYTES: i64 = 8 << 20;

/// An upload and a download each lose their connection, and resume at the next server address.
pub(super) fn files(node: &str) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-files-").context("create a directory")?;
    let path = |name: &str| directory.path().join(name).to_str().map(str::to_owned).context("the path is not UTF-8");
    let film = path("film.bin")?;
    let copy = path("copy.bin")?;
    let bytes: Vec<u8> =
        (0..FILE_BYTES as u64 / 8).flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes()).collect();
    std::fs::write(&film, &bytes)?;
    weft(&["--server", node, "topic", "create", "films", "--partitions", "2"])?;

    let first = CuttingProxy::before(node)?;
    let output = weft(&["--server", &first.and(node), "--json", "file", "upload", "films", &film])?;
    ensure!(first.is_cut(), "the upload's connection did not break");
    let stored: Value = serde_json::from_str(&output).with_context(|| format!("no JSON: {output}"))?;
    let id = stored["id"].as_str().context("the file has an id")?;
    ensure!(stored["size"] == FILE_BYTES, "it has another size: {output}");

    let listed = weft(&["--server", node, "file", "list", "films"])?;
    ensure!(listed.lines().count() == 2 && listed.contains(id) && listed.contains("film.bin"), "listed is: {listed}");
    let second = CuttingProxy::before(node)?;
    weft(&["--server", &second.and(node), "file", "download", id, "--out", &copy])?;
    ensure!(second.is_cut(), "the download's connection did not break");
    ensure!(std::fs::read(&copy)? == bytes, "another file came back");
    unhandled(node, &path("line.txt")?)?;
    refusals(node, &path("nothing")?)
}

/// However a file is sent, `--ack handled` fails at its timeout, and reports what is stored.
fn unhandled(node: &str, file: &str) -> Result<()> {
    std::fs::write(file, "one\n")?;
    weft(&["--server", node, "topic", "create", "unhandled", "--partitions", "1"])?;
    weft(&["--server", node, "group", "create", "unhandled", "idle"])?;
    let cases: [(&[&str], &str); 3] = [
        (&["publish", "unhandled", "--file"], "partition 0 offset 0"),
        (&["publish", "unhandled", "--lines"], "1 of 1 event"),
        (&["file", "upload", "unhandled"], "uploaded line.txt"),
    ];
    for (words, expected) in cases {
        let flags = ["--ack", "handled", "--handled-timeout", "1ms"];
        let output = command()?.args(["--server", node]).args(words).arg(file).args(flags).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        let is_reported = printed.contains(expected) && printed.contains("not all groups have handled");
        ensure!(!output.status.success() && is_reported, "{words:?} ends with {}: {printed}", output.status);
    }
    Ok(())
}

/// Invalid commands fail promptly, with the reason.
fn refusals(node: &str, nothing: &str) -> Result<()> {
    let wrong: [(&[&str], &str); 4] = [
        (&["upload", "films", nothing], nothing),
        (&["upload", "no-such-topic", "/proc/self/exe"], "no-such-topic"),
        (&["download", "99-0-0"], "there is no file"),
        (&["describe", "nonsense"], "there is no file"),
    ];
    for (command, expected) in wrong {
        let began = Instant::now();
        let refused =
            weft(&[&["--server", node, "file"], command].concat()).err().context("the command succeeded")?.to_string();
        ensure!(refused.contains(expected), "{command:?}: the error lacks {expected:?}: {refused}");
        ensure!(began.elapsed() < REFUSED_MAX, "{command:?}: it took {:?} to fail", began.elapsed());
    }
    Ok(())
}

/// A TCP proxy in front of a node. It permanently closes all connections once `CUT_BYTES` have passed.
struct CuttingProxy {
    address: String,
    left: Arc<AtomicI64>,
}

impl CuttingProxy {
    fn before(node: &str) -> Result<CuttingProxy> {
        let listener = TcpListener::bind("127.0.0.1:0").context("listen before a node")?;
        let address = listener.local_addr()?.to_string();
        let left = Arc::new(AtomicI64::new(CUT_BYTES));
        let node = node.to_owned();
        let passed = left.clone();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Ok(server)) = (client, TcpStream::connect(&node)) else { return };
                if passed.load(Ordering::Relaxed) <= 0 {
                    return;
                }
                let (Ok(back), Ok(forth)) = (server.try_clone(), client.try_clone()) else { return };
                let up = passed.clone();
                let down = passed.clone();
                std::thread::spawn(move || copy_until_cut(client, server, &up));
                std::thread::spawn(move || copy_until_cut(back, forth, &down));
            }
        });
        Ok(CuttingProxy { address, left })
    }

    /// Returns a `--server` value with the proxy first and then the node.
    fn and(&self, node: &str) -> String {
        format!("{},{node}", self.address)
    }

    fn is_cut(&self) -> bool {
        self.left.load(Ordering::Relaxed) <= 0
    }
}

fn copy_until_cut(mut from: TcpStream, mut to: TcpStream, left: &AtomicI64) {
    let mut buffer = vec![0; 64 << 10];
    while left.load(Ordering::Relaxed) > 0
        && let Ok(count @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..count]).is_ok()
    {
        left.fetch_sub(count as i64, Ordering::Relaxed);
    }
    // Either may be closed already.
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
