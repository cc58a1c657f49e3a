//! Finds the metrics that the sources of the node's crates register, with their help texts, types and labels.
//!
//! A registration is a name literal, a help literal and the metric. Any other form panics, so that no metric is missed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The listeners that fill the placeholder in a name such as `weft_{listener}_connections`.
const LISTENERS: [&str; 4] = ["api", "admin", "thrift", "kafka"];

/// One metric family.
#[derive(Clone)]
pub(super) struct Metric {
    pub(super) kind: &'static str,
    pub(super) labels: Vec<String>,
    pub(super) help: String,
}

/// All files with this extension below `directory`, sorted.
pub(super) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// All metrics by their exposed names. `root` is the workspace's directory.
pub(super) fn registered(root: &Path) -> BTreeMap<String, Metric> {
    let paths = ["node", "kubernetes/node"].map(|directory| files(&root.join(directory), "rs")).concat();
    let sources: Vec<_> = paths.iter().filter_map(|path| production_code(root, path)).collect();
    let all = sources.concat();
    let mut metrics = BTreeMap::new();
    for source in sources.iter().filter(|source| source.contains("registry.register")) {
        check_registrations(source);
        for (at, _) in source.match_indices("\"weft_") {
            let (name, rest) = literal(&source[at..]).expect("the literal ends");
            let (help, rest) = literal(rest.trim_start_matches([')', ',', '\n', ' ']))
                .unwrap_or_else(|| panic!("{name} must be followed by its help as a string literal"));
            let value = rest.trim_start_matches([',', '\n', ' ']);
            let (kind, labels) = shape(value, &source[..at], [source, &all])
                .unwrap_or_else(|| panic!("cannot derive the type of {name}: register a field of a metric type"));
            let metric = Metric { kind, labels, help };
            for name in exposed_names(&name, kind) {
                assert!(metrics.insert(name.clone(), metric.clone()).is_none(), "{name} is registered twice");
            }
        }
    }
    metrics
}

/// A file's code without comments and tests; `None` for a file of tests.
fn production_code(root: &Path, path: &Path) -> Option<String> {
    if path.strip_prefix(root).ok()?.to_string_lossy().contains("tests") {
        return None;
    }
    let text = std::fs::read_to_string(path).expect("a source is text");
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: Vec<_> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    Some(code.join("\n") + "\n")
}

/// Panics at a registration whose name is neither a `weft_` literal nor the parameter of a local helper.
fn check_registrations(source: &str) {
    const FORMS: [&str; 4] = ["(\"weft_", "(format!(\"weft_", "(name,help,", "_collector("];
    assert!(!source.contains("sub_registry"), "the metrics reference does not support sub-registries");
    for call in source.split("registry.register").skip(1) {
        let call: String = call.chars().filter(|letter| !letter.is_whitespace()).take(60).collect();
        assert!(FORMS.iter().any(|form| call.starts_with(form)), "unsupported registration: register{call}");
    }
}

fn exposed_names(name: &str, kind: &str) -> Vec<String> {
    let suffix = match kind {
        "counter" => "_total",
        "info" => "_info",
        _ => "",
    };
    match name.split_once('}') {
        Some((_, rest)) => LISTENERS.iter().map(|listener| format!("weft_{listener}{rest}{suffix}")).collect(),
        None => vec![format!("{name}{suffix}")],
    }
}

/// The value of the string literal at the start of `text`, and the text after it.
fn literal(text: &str) -> Option<(String, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut value = String::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\'])?);
        value.push_str(plain);
        if let Some(after) = special.strip_prefix('"') {
            return Some((value, after));
        }
        if let Some(after) = special.strip_prefix("\\\n") {
            rest = after.trim_start();
        } else {
            value.push_str(special.get(1..2)?);
            rest = &special[2..];
        }
    }
}

/// The type and labels of the metric that `value` starts with. `scopes` are searched in order for declarations.
fn shape(value: &str, before: &str, scopes: [&str; 2]) -> Option<(&'static str, Vec<String>)> {
    if value.starts_with("Info::new") {
        return Some(("info", inline_labels(before.rsplit_once("let labels")?.1)));
    }
    // The only collector passes closures, and exports one gauge per consumer group.
    let declared = match value.starts_with('|') {
        true => "Family<GroupLabels, Gauge>",
        false => declared_type(value, before, scopes)?,
    };
    let Some(family) = declared.strip_prefix("Family<") else { return Some((kind_of(declared)?, Vec::new())) };
    if family.starts_with('[') {
        let labels = inline_labels(scopes[0].split_once("get_or_create(")?.1.lines().next()?);
        return Some((kind_of(family.split_once("], ")?.1)?, labels));
    }
    let (labels, metric) = family.split_once(", ")?;
    let fields = scopes.iter().find_map(|scope| struct_body(scope, labels))?.lines();
    let labels = fields.filter_map(|field| field.split_once(':')?.0.split(' ').next_back()).map(str::to_owned);
    Some((kind_of(metric)?, labels.collect()))
}

/// The names in the first array of `("name", value)` pairs.
fn inline_labels(text: &str) -> Vec<String> {
    let pairs = text.split(']').next().unwrap_or_default().split("(\"").skip(1);
    pairs.filter_map(|pair| pair.split('"').next()).map(str::to_owned).collect()
}

fn kind_of(declared: &str) -> Option<&'static str> {
    match declared.split(['<', '>']).next()? {
        "Counter" => Some("counter"),
        "Gauge" => Some("gauge"),
        "Histogram" | "SampledHistogram" => Some("histogram"),
        _ => None,
    }
}

fn struct_body<'a>(scope: &'a str, name: &str) -> Option<&'a str> {
    Some(scope.split_once(&format!("struct {name} {{"))?.1.split_once('}')?.0)
}

/// The declared type of the field, local variable or function result that `value` starts with.
fn declared_type<'a>(value: &str, before: &str, scopes: [&'a str; 2]) -> Option<&'a str> {
    let value = value.trim_start_matches(['&', '(', ' ', '\n']);
    let end = value.find(|letter: char| !(letter.is_alphanumeric() || "_.".contains(letter)))?;
    let path = value[..end].trim_end_matches(".clone");
    let is_call = path.len() == end && value[end..].starts_with('(');
    let name = path.rsplit('.').next()?;
    if path == name
        && let Some((initializer, earlier)) = binding(name, before)
    {
        return declared_type(initializer, earlier, scopes);
    }

    let own = if path == format!("self.{name}") {
        let implemented = before.rsplit_once("\nimpl ")?.1.split(' ').next()?;
        struct_body(scopes[0], implemented)
    } else if path == name && !is_call {
        // The only other local variables are fields from `let Struct { .. } = ..`.
        let destructured = before.rsplit("let ").find_map(|statement| {
            let (structure, fields) = statement.split_once(" } =")?.0.split_once(" { ")?;
            fields.split(", ").any(|field| field == name).then_some(structure)
        })?;
        Some(struct_body(scopes[1], destructured)?)
    } else {
        None
    };
    let candidates = |scope: &'a str| -> Vec<&'a str> {
        let types = scope.lines().filter_map(|line| {
            if line.contains(" fn ") && line.contains("(&self") != path.contains('.') {
                return None;
            }
            let field = line.split_once(&format!(" {name}: ")).map(|(_, it)| it.trim_end_matches(','));
            let result =
                line.split_once(&format!("fn {name}(")).and_then(|(_, it)| it.split_once(" -> ")?.1.strip_suffix(" {"));
            let declared = if is_call { result } else { field }?;
            let alias = scopes[0].split_once(&format!("type {declared} = "));
            alias.map_or(Some(declared), |(_, rest)| rest.split(";\n").next())
        });
        types.filter(|it| it.starts_with("Family<") || kind_of(it).is_some()).collect()
    };
    let found = own.into_iter().chain(scopes).map(candidates).find(|found| !found.is_empty())?;
    found.iter().all(|it| *it == found[0]).then_some(found[0])
}

/// The initializer of the last `let` that binds `name`, alone or in a tuple, and the code before that statement.
fn binding<'a>(name: &str, before: &'a str) -> Option<(&'a str, &'a str)> {
    before.rmatch_indices("let ").find_map(|(at, keyword)| {
        let (pattern, initializers) = before[at + keyword.len()..].split_once(" =")?;
        let position = pattern.trim_matches(['(', ')']).split(", ").position(|it| it == name)?;
        Some((initializers.splitn(position + 1, ", ").nth(position)?, &before[..at]))
    })
}
