//! Text in and out of the CLI: files as editors and spreadsheets save them, and control characters in output.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{binary, command, weft};

/// Sets the terminal's title, forges a line, and reverses the text after it.
const HOSTILE: &str = "a\x1b]0;x\x07\nb\x7f\u{9b}\u{202e}c";
/// `weft config check` rejects the default address without TLS.
const NODE_SECTION: &str = "[node]\nlisten = '127.0.0.1:7400'\n";

fn write(directory: &TempDir, name: &str, contents: impl AsRef<[u8]>) -> Result<String> {
    let path = directory.path().join(name);
    std::fs::write(&path, contents)?;
    path.to_str().map(str::to_owned).context("a temporary directory with a UTF-8 name")
}

fn utf16(text: &str) -> Vec<u8> {
    "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
}

/// Runs `weft` on a pseudo-terminal and returns what appears there.
fn on_terminal(arguments: &[&str]) -> Result<String> {
    let mut python = Command::new("python3");
    python.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])"]).arg(binary()?).args(arguments);
    let output = python.stdin(Stdio::null()).output().context("start python3")?;
    Ok(String::from_utf8(output.stdout)?.replace("\r\n", "\n"))
}

fn ensure_escaped(printed: &str) -> Result<()> {
    let is_raw = printed.contains(['\x1b', '\x07', '\x7f', '\u{9b}', '\u{202e}']);
    ensure!(!is_raw && printed.contains(r"\u001b]0;x\u0007"), "control characters are not escaped: {printed:?}");
    Ok(())
}

/// People see control characters escaped, and programs get them unchanged.
pub(super) fn control_characters(node: &str) -> Result<()> {
    let run = |arguments: &[&str]| weft(&[&["--server", node], arguments].concat());
    run(&["topic", "create", "hostile", "--partitions", "1"])?;
    run(&["publish", "hostile", "--key", HOSTILE, "--data", HOSTILE])?;
    let subscribe = ["--server", node, "subscribe", "hostile", "--from", "earliest", "--until-end"];
    for form in [&[][..], &["--raw"], &["--format", "{key}"], &["--json"]] {
        ensure_escaped(&on_terminal(&[&subscribe, form].concat())?).with_context(|| format!("subscribe {form:?}"))?;
    }
    let piped = |form: &str| weft(&[&subscribe[..], &[form]].concat());
    ensure!(piped("--raw")? == format!("{HOSTILE}\n"), "a piped payload was changed");
    ensure!(serde_json::from_str::<Value>(&piped("--json")?)?["data"] == HOSTILE, "piped JSON was changed");

    let sentence = run(&["role", "set", "hostile", "--allow", "publish", "--topic", HOSTILE])?;
    let table = run(&["role", "list"])?;
    ensure!((sentence.lines().count(), table.lines().count()) == (1, 3), "a line was forged: {sentence:?} {table:?}");
    let error = command()?.args(["--server", node, "publish", "hostile", "--file", HOSTILE]).output()?.stderr;
    [sentence, table, String::from_utf8(error)?].iter().try_for_each(|printed| ensure_escaped(printed))
}

/// A spreadsheet's export gets the schema's types, and an invalid file publishes nothing.
pub(super) fn spreadsheet_exports(node: &str) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-csv-")?;
    let run = |arguments: &[&str]| weft(&[&["--server", node], arguments].concat());
    let schema = r#"{"properties": {"item": {"type": "string"}, "price": {"type": "number"}}}"#;
    run(&["topic", "create", "prices", "--partitions", "1"])?;
    run(&["schema", "set", "prices", &write(&directory, "price.schema.json", schema)?])?;

    let invalid = write(&directory, "invalid.csv", "item,price\ntea,2\ncake,unknown\n")?;
    let error = run(&["publish", "prices", "--csv", &invalid]).err().context("an invalid file was accepted")?;
    ensure!(error.to_string().contains("row 2 (line 3): column `price`"), "{error:#}");
    let export = write(&directory, "export.csv", b"sep=;\r\nitem;price;;\r\ncaf\xe9;3,5;;\r\n;;;\r\n")?;
    run(&["publish", "prices", "--csv", &export, "--encoding", "windows-1252"])?;
    let stored = run(&["subscribe", "prices", "--from", "earliest", "--until-end", "--raw"])?;
    ensure!(stored == "{\"item\":\"café\",\"price\":3.5}\n", "the topic has {stored:?}");
    Ok(())
}

/// Repeating a publish with `--id` stores one event.
pub(super) fn event_id(node: &str) -> Result<()> {
    let run = |arguments: &[&str]| weft(&[&["--server", node], arguments].concat());
    run(&["topic", "create", "once", "--partitions", "1", "--dedup-window", "1h"])?;
    let publish = ["publish", "once", "--id", "order-7", "--data", "tea"];
    run(&publish)?;
    let repeated = run(&publish)?;
    ensure!(repeated.contains("already stored"), "the duplicate is not reported: {repeated}");
    let stored = run(&["subscribe", "once", "--from", "earliest", "--until-end", "--format", "{id}"])?;
    ensure!(stored == "order-7\n", "the topic has {stored:?}");

    let remind = |delay| run(&["publish", "once", "--id", "cart-7", "--data", "tea", "--delay", delay]);
    remind("1h")?;
    let repeated = remind("2s")?;
    ensure!(repeated.contains("is a duplicate"), "a delivery is promised: {repeated}");
    Ok(())
}

/// Token, certificate and configuration files may start with a byte order mark.
pub(super) fn byte_order_marks(node: &str) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-bom-")?;
    let ca = directory.path().to_str().context("a temporary directory with a UTF-8 name")?;
    weft(&["ca", "init", "--dir", ca])?;
    weft(&["ca", "issue", "n1", "--dir", ca])?;
    let token = weft(&["token", "generate"])?;
    let encodings: [fn(&str) -> Vec<u8>; 2] = [|text| format!("\u{feff}{text}").into_bytes(), utf16];
    for encode in encodings {
        let token = write(&directory, "token", encode(&token))?;
        weft(&["--server", node, "--token-file", &token, "topic", "list"])?;
        let mut config = format!("{NODE_SECTION}[access]\nmode = 'enforce'\nadmin_token_file = '{token}'\n[tls]\n");
        for (key, name) in [("ca", "ca.pem"), ("cert", "n1.pem"), ("key", "n1.key")] {
            let pem = std::fs::read_to_string(directory.path().join(name))?;
            config += &format!("{key} = '{}'\n", write(&directory, &format!("marked-{name}"), encode(&pem))?);
        }
        weft(&["config", "check", "--config", &write(&directory, "weft.toml", encode(&config))?])?;
    }
    Ok(())
}

/// `~` in the configuration is the home directory, unless a node already has its data in a directory of that name.
pub(super) fn home_directory() -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-home-")?;
    let run = |action: &str, dir: &str| -> Result<String> {
        let config = write(&directory, "weft.toml", format!("{NODE_SECTION}dir = '{dir}'\n"))?;
        let mut weft = command()?;
        weft.current_dir(&directory).env("HOME", "/home/weft").args(["config", action, "--config", &config]);
        let output = weft.output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    };
    let expanded = run("show", "~/data")?;
    ensure!(expanded.contains(r#"dir = "/home/weft/data""#), "`~` is not expanded");
    let rejected = run("check", "~other/data")?;
    ensure!(rejected.contains("cannot expand `~`"), "{rejected}");
    std::fs::create_dir_all(directory.path().join("~/data"))?;
    let kept = run("check", "~/data")?;
    ensure!(kept.contains("using the existing directory ./~/data") && kept.contains("is valid"), "{kept}");
    Ok(())
}
