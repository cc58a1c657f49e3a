//! Runs the commands in the manual: each page in its own shell, against its own `weft dev`. Every command is run unless
//! the page's entry gives a reason to skip it.
//!
//! `WEFT_MANUAL_PAGES=events/files,start/ cargo xtask e2e command-line` runs only the pages whose names start with one of
//! these prefixes, and no other check.

mod apply_page;
mod durable_call_pages;
mod key_value_page;
mod operations_pages;
mod ownership_page;
mod pages;
mod rate_limits_page;
mod retries_page;
mod traffic_pages;
mod tutorial_pages;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::binary;

use super::Dev;

/// The environment variable that selects pages: prefixes of their names, separated by commas.
const SELECTION: &str = "WEFT_MANUAL_PAGES";
/// Number of pages run concurrently. They spend most of their time waiting.
const AT_ONCE: usize = 3;
/// Prefixes of the lines that may be run. Other commands could change the machine.
const HARMLESS: [&str; 13] = [
    "weft ", "umask ", "curl ", "python3 ", "cat ", "echo ", "export ", "tail ", "upload=", "at=", "for ", "sleep ",
    "done",
];

/// A page with commands.
struct Page {
    /// Path below `docs`, without `.md`.
    name: &'static str,
    /// Flags for its `weft dev`.
    flags: &'static [&'static str],
    /// Setup script, run before the commands.
    before: &'static str,
    /// Placeholders in the commands, such as hosts and IDs, and their replacements.
    placeholders: &'static [(&'static str, &'static str)],
    /// Substrings of commands that must fail.
    refused: &'static [&'static str],
    /// Substrings of commands that never exit. They are stopped after their first output.
    endless: &'static [&'static str],
    /// Substrings of commands that are skipped, each with the reason.
    skipped: &'static [(&'static str, &'static str)],
    /// Assertions, run after the commands.
    after: &'static str,
}

const PLAIN: Page =
    Page { name: "", flags: &[], before: "", placeholders: &[], refused: &[], endless: &[], skipped: &[], after: "" };

// Common reasons to skip a command.
const RUNS: &str = "the runner has already started it, on other ports";
const KUBERNETES: &str = "needs Kubernetes; covered by `e2e kubernetes`";
const ROOT: &str = "changes the machine, as root";
const S3: &str = "needs an S3 store; covered by `e2e backup`";

/// Sets up the configuration that the package installs, with the changes that a reader makes to it.
const INSTALLED: &str = r#"mkdir etc
weft ca ensure n1 --dir ca --out certificates
cp certificates/ca.pem etc; cp certificates/n1.pem etc/node.pem; cp certificates/n1.key etc/node.key
sed -E "s,^#(\w+ = .)/etc/weft,\1$HOME/etc,; s,^#(dir = .)/var/lib/weft,\1$HOME/data," "$REPOSITORY/deploy/weft.toml" > etc/weft.toml
export WEFT_NODE__NAME=n1 WEFT_NODE__SEEDS='[127.0.0.1:7401]' WEFT_RAFT__BOOTSTRAP_EXPECT=1 WEFT_API__INSECURE=true"#;

/// Shell functions for all pages. `$NODE` and `$ADMIN` are the node's client and admin addresses; `$SERVER` is an HTTP server.
const TOOLS: &str = r#"
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
printf 'fail\nsilent\nshow-error\n' > .curlrc
field() { grep -oE "\"$1\": ?\"?[^\",}]+" | sed -E '1!d; s/^"[^"]*": ?"?//'; }
meanwhile() { sleep 0.05; }
until_printed() {
  until [ -s printed ]; do kill -0 $! || [ -s printed ]; meanwhile; done
  kill $! || true; wait $! || true
}
"#;

/// The prefixes of the pages to run, if only some are selected.
pub(super) fn selection() -> Option<String> {
    std::env::var(SELECTION).ok().filter(|prefixes| !prefixes.is_empty())
}

fn all_pages() -> impl Iterator<Item = &'static Page> {
    pages::PAGES
        .iter()
        .chain(operations_pages::PAGES)
        .chain(apply_page::PAGES)
        .chain(durable_call_pages::PAGES)
        .chain(key_value_page::PAGES)
        .chain(ownership_page::PAGES)
        .chain(rate_limits_page::PAGES)
        .chain(retries_page::PAGES)
        .chain(traffic_pages::PAGES)
        .chain(tutorial_pages::PAGES)
}

fn selected_pages(prefixes: &str) -> Result<Vec<&'static Page>> {
    for prefix in prefixes.split(',') {
        ensure!(all_pages().any(|page| page.name.starts_with(prefix)), "{SELECTION}: no page starts with {prefix:?}");
    }
    Ok(all_pages().filter(|page| prefixes.split(',').any(|prefix| page.name.starts_with(prefix))).collect())
}

/// Runs the selected pages, or all of them.
pub(super) fn manual() -> Result<()> {
    let pages = if let Some(prefixes) = selection() {
        selected_pages(&prefixes)?
    } else {
        all_have_a_page(&root().join("docs"))?;
        all_pages().collect()
    };
    let server = serve()?;
    let waiting = Mutex::new(pages.into_iter());
    let next = || waiting.lock().expect("nothing panics while it takes a page").next();
    let failure = |page: &Page| page.run(&server).err().map(|error| format!("docs/{}.md: {error:#}", page.name));
    let failures: Vec<String> = std::thread::scope(|scope| {
        let readers =
            [(); AT_ONCE].map(|()| scope.spawn(|| Vec::from_iter(std::iter::from_fn(next).filter_map(failure))));
        readers.into_iter().flat_map(|reader| reader.join().expect("nothing panics there")).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn all_have_a_page(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            all_have_a_page(&path)?;
        } else if path.extension().is_some_and(|it| it == "md") && !all_pages().any(|page| page.path() == path) {
            let commands = shell_lines(&fs::read_to_string(&path)?);
            ensure!(commands.is_empty(), "{} has commands but no entry in command_line/manual/", path.display());
        }
    }
    Ok(())
}

/// Starts a server that responds with 200 to requests without a body, and returns its address.
fn serve() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").context("listen as a server of HTTP")?;
    let address = listener.local_addr()?.to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            });
        }
    });
    Ok(address)
}

impl Page {
    fn path(&self) -> PathBuf {
        root().join("docs").join(format!("{}.md", self.name))
    }

    fn run(&self, server: &str) -> Result<()> {
        let script = self.script(&fs::read_to_string(self.path())?)?;
        if script.is_empty() {
            return Ok(());
        }
        let directory = TempDir::with_prefix("weft-e2e-manual-").context("create a directory")?;
        let home = directory.path();
        let dev = Dev::start(home, self.flags)?;
        let node = format!("127.0.0.1:{}", dev.port);
        let admin = format!("127.0.0.1:{}", dev.port + 3);
        let script = format!("{TOOLS}{}\n{script}{}", self.before, self.after).replace("localhost:7400", &node);
        fs::create_dir(home.join("bin"))?;
        std::os::unix::fs::symlink(binary()?, home.join("bin/weft"))?;
        let mut shell = Command::new("timeout");
        shell.args(["600", "bash", "-euxc", &script]).current_dir(home).env("HOME", home).env_remove("XDG_CONFIG_HOME");
        shell.env("PATH", format!("{}/bin:{}", home.display(), std::env::var("PATH")?)).env("REPOSITORY", root());
        shell.env("WEFT_SERVER", &node).env("WEFT_NODE__ADMIN_LISTEN", &admin).env("NODE", &node).env("ADMIN", &admin);
        shell.env("SERVER", server);
        let output = shell.stdin(Stdio::null()).output().context("start a shell")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last: Vec<&str> = stderr.lines().rev().take(20).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        ensure!(output.status.success(), "{}: {}", output.status, last.join("\n"));
        Ok(())
    }

    /// Returns the page's commands as one shell script.
    fn script(&self, page: &str) -> Result<String> {
        let commands = shell_lines(page);
        let left_out: Vec<&str> = self.skipped.iter().map(|(part, _)| *part).collect();
        let made_up = self.placeholders.iter().map(|(part, _)| part);
        for part in left_out.iter().chain(self.refused).chain(self.endless).chain(made_up) {
            ensure!(commands.iter().any(|line| line.contains(part)), "no command has {part}");
        }
        let has = |line: &str, parts: &[&str]| parts.iter().any(|part| line.contains(part));
        let mut script = String::new();
        for line in commands.iter().filter(|line| !has(line, &left_out)) {
            let is_harmless = HARMLESS.iter().any(|start| line.starts_with(start));
            ensure!(is_harmless, "`{line}` cannot be run; give the reason in the page's `skipped`");
            let here = self.placeholders.iter().fold(line.clone(), |line, (made_up, here)| line.replace(made_up, here));
            script += &match (has(line, self.refused), has(line, self.endless)) {
                (true, _) => format!("if {here}\nthen exit 1; fi\n"),
                (_, true) => format!(": > printed; (exec {here}\n) > printed & until_printed\n"),
                _ => format!("{here}\n"),
            };
        }
        Ok(script)
    }
}

/// Returns the commands in a page's shell code blocks. Joins lines that end with a backslash, and keeps a here-document
/// with its command. Command output belongs in `text` blocks.
fn shell_lines(page: &str) -> Vec<String> {
    let mut lines = Vec::<String>::new();
    let mut language = None;
    for line in page.replace("\\\n", " ").lines().map(str::trim) {
        match (line.strip_prefix("```"), language) {
            (Some(opened), None) => language = Some(["", "sh", "bash", "console"].contains(&opened)),
            (Some(_), Some(_)) => language = None,
            (None, Some(true)) if !line.is_empty() && !line.starts_with('#') => match lines.last_mut() {
                Some(open) if open.contains("<<'EOF'") && !open.ends_with("\nEOF") => *open += &format!("\n{line}"),
                _ => lines.push(line.to_owned()),
            },
            (None, _) => {}
        }
    }
    lines
}
