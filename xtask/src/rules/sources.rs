//! Rules for Rust source files.

use std::fs;

use anyhow::Result;

use super::output;
use crate::commands::root;

/// The only file that may contain unsafe code.
const UNSAFE_FILE: &str = "sim-tests/src/entropy.rs";
/// A longer file almost always has more than one job.
pub(super) const FILE_LINES_MAX: usize = 700;

/// Checks every source file, and returns how many there are.
pub(super) fn check(violations: &mut Vec<String>) -> Result<usize> {
    let mut sources = Vec::new();
    for path in output("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.rs"])?.lines() {
        // Git still lists a file that was just deleted. Patched dependencies follow their own conventions.
        if let Ok(text) = fs::read_to_string(root().join(path))
            && !path.starts_with("stand-ins/")
        {
            sources.push(Source::new(path, &text));
        }
    }
    for source in &sources {
        routing_names_no_protocol(source, violations);
        imports_run_one_way(source, violations);
        fixtures_stay_in_tests(source, violations);
        unsafe_stays_in_its_file(source, violations);
        file_has_summary(source, violations);
        file_is_short(source, violations);
    }
    Ok(sources.len())
}

/// A Rust file: its path from the repository root, its first line, and its lines without comments.
pub(super) struct Source {
    path: String,
    first_line: String,
    lines: Vec<String>,
}

impl Source {
    pub(super) fn new(path: &str, text: &str) -> Source {
        let lines = text.lines().map(|line| line.split("//").next().unwrap_or_default().to_owned()).collect();
        Source { path: path.to_owned(), first_line: text.lines().next().unwrap_or_default().to_owned(), lines }
    }

    fn violation(&self, index: usize, message: &str) -> String {
        format!("{}:{}: {message}", self.path, index + 1)
    }

    /// The lines before the inline test module. Empty for a file of tests or fixtures.
    fn production_lines(&self) -> &[String] {
        if self.path.contains("tests") || self.path.contains("testing") {
            return &[];
        }
        let end = self.lines.iter().position(|line| line.ends_with("mod tests {"));
        &self.lines[..end.unwrap_or(self.lines.len())]
    }
}

/// Load balancing and retries apply to every protocol, so only a protocol's own directory of the mesh may name it.
pub(super) fn routing_names_no_protocol(source: &Source, violations: &mut Vec<String>) {
    const PROTOCOLS: [&str; 6] = ["http", "http1", "h2", "http2", "tonic", "weft_thrift_wire"];
    let Some(inside) = source.path.strip_prefix("node/mesh/src/") else { return };
    if inside.starts_with("protocols/") {
        return;
    }
    for (index, line) in source.lines.iter().enumerate() {
        let is_export = inside == "lib.rs" && line.starts_with("pub use protocols::");
        if !is_export && words(line).any(|word| PROTOCOLS.contains(&word)) {
            violations.push(source.violation(index, "protocol-independent mesh code names a protocol"));
        }
    }
}

/// Directories whose modules import only from those before them, with the paths by which the modules name each other.
const LAYERS: [(&str, &[&str], &str); 3] = [
    ("node/mesh/src/", &["crate::"], "call stats pool checks balance forward proxy protocols"),
    ("backup/src/", &["crate::"], "format store source backups restore mirror"),
    (
        "backup/src/restore/",
        &["crate::restore::", "super::"],
        "chunks illegal plan events positions services definitions until default_backup selection exact pause retention \
         revocations schedules kafka_groups topics planner",
    ),
];

pub(super) fn imports_run_one_way(source: &Source, violations: &mut Vec<String>) {
    for (directory, prefixes, layers) in LAYERS {
        let Some(own) = source.path.strip_prefix(directory).and_then(|path| words(path).next()) else { continue };
        let higher: Vec<&str> = layers.split(' ').skip_while(|layer| *layer != own).skip(1).collect();
        for (index, line) in source.lines.iter().enumerate() {
            let mut paths = prefixes.iter().flat_map(|prefix| line.split(prefix).skip(1));
            // A list in braces can name several modules.
            let names_higher = |path: &str| {
                let count = if path.starts_with('{') { usize::MAX } else { 1 };
                words(path).take(count).any(|word| higher.contains(&word))
            };
            if paths.any(names_higher) {
                violations.push(source.violation(index, "the module imports from a higher layer"));
            }
        }
    }
}

/// Workspace builds enable the `testing` feature and the product does not, so the compiler alone would not notice such a use in CI.
pub(super) fn fixtures_stay_in_tests(source: &Source, violations: &mut Vec<String>) {
    if !["node/", "cli/"].iter().any(|top| source.path.starts_with(top)) {
        return;
    }
    for (index, line) in source.production_lines().iter().enumerate() {
        // The fixtures of `weft-host` are always compiled.
        if line.contains("testing::") && !line.contains("weft_host::testing::") {
            violations.push(source.violation(index, "production code uses a test fixture"));
        }
    }
}

pub(super) fn unsafe_stays_in_its_file(source: &Source, violations: &mut Vec<String>) {
    if source.path == UNSAFE_FILE || source.path.starts_with("xtask/") {
        return;
    }
    for (index, line) in source.lines.iter().enumerate() {
        if words(line).any(|word| word == "unsafe") {
            violations.push(source.violation(index, &format!("unsafe code outside {UNSAFE_FILE}")));
        }
    }
}

pub(super) fn file_has_summary(source: &Source, violations: &mut Vec<String>) {
    if !source.first_line.starts_with("//! ") {
        violations.push(source.violation(0, "the file does not begin with a `//!` summary"));
    }
}

pub(super) fn file_is_short(source: &Source, violations: &mut Vec<String>) {
    let count = source.lines.len();
    if count > FILE_LINES_MAX {
        let message = format!("the file has {count} lines and the limit is {FILE_LINES_MAX}; split it");
        violations.push(source.violation(FILE_LINES_MAX, &message));
    }
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|letter: char| !(letter.is_alphanumeric() || letter == '_')).filter(|word| !word.is_empty())
}
