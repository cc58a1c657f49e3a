//! Compiles the patterns of a schema within one memory limit, and validates the `pattern` keyword.

mod dialect;
mod matcher;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jsonschema::{Keyword, PatternOptions, Regex, ValidationError};
use jsonschema_regex::{Search, search_form, to_rust_regex};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::syntax;
use serde_json::{Map, Value, json};

pub(super) use self::matcher::{MatchScratch, Pattern};
use super::steps::{Counted, Node};
use crate::{FieldError, Origin, excerpt, fault};

/// Memory for all compiled patterns of a new schema (`schema_patterns_bytes_max`).
pub const PATTERNS_BYTES_MAX: usize = 16 << 20;
/// Memory for one compiled pattern.
const PATTERN_BYTES_MAX: usize = 8 << 20;
/// Memory for each automaton of a pattern that `jsonschema` compiles itself.
const LIBRARY_PATTERN_BYTES_MAX: usize = 1 << 20;
/// The search cache of such a pattern, per thread.
const LIBRARY_CACHE_BYTES_MAX: usize = 32 << 10;

/// Options for the patterns that `jsonschema` compiles itself: those of `patternProperties`, and those of comparisons.
pub(super) fn library_options() -> PatternOptions<Regex> {
    PatternOptions::regex().size_limit(LIBRARY_PATTERN_BYTES_MAX).dfa_size_limit(LIBRARY_CACHE_BYTES_MAX)
}

/// Compiled patterns, by their text.
pub(super) type Patterns = BTreeMap<String, Arc<Pattern>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PatternError {
    Unsupported,
    TooLarge,
}

impl PatternError {
    pub(super) fn describe(&self, pattern: &str) -> String {
        match self {
            PatternError::Unsupported => format!(
                "the pattern {} is invalid, or uses look-around or a back-reference",
                Value::from(excerpt(pattern))
            ),
            PatternError::TooLarge => format!(
                "its patterns need more than {PATTERNS_BYTES_MAX} bytes in total (schema_patterns_bytes_max), or \
                 {PATTERN_BYTES_MAX} for one: use minLength and maxLength instead of large repetition counts"
            ),
        }
    }
}

/// Compiles each distinct pattern of one schema once.
pub(super) struct PatternCompiler {
    compiled: Patterns,
    bytes_left: usize,
}

impl PatternCompiler {
    pub(super) fn new(origin: Origin) -> PatternCompiler {
        let bytes_left = if origin == Origin::New { PATTERNS_BYTES_MAX } else { usize::MAX };
        PatternCompiler { compiled: Patterns::new(), bytes_left }
    }

    pub(super) fn compile(&mut self, text: &str) -> Result<Arc<Pattern>, PatternError> {
        if let Some(pattern) = self.compiled.get(text) {
            return Ok(pattern.clone());
        }
        self.reserve(parsing_bytes(text))?;
        let translated = to_rust_regex(text).map_err(|()| PatternError::Unsupported)?;
        let pattern = Arc::new(match search_form(text, &translated) {
            Some(Search::RepeatedClass(class)) => Pattern::RepeatedClass(class),
            Some(Search::Collapsed(collapsed)) => self.automaton(&collapsed)?,
            None => self.automaton(&translated)?,
        });
        self.compiled.insert(text.to_owned(), pattern.clone());
        Ok(pattern)
    }

    fn automaton(&mut self, regex: &str) -> Result<Pattern, PatternError> {
        let bytes_max = self.bytes_left.min(PATTERN_BYTES_MAX);
        let config = thompson::Config::new().which_captures(WhichCaptures::None).nfa_size_limit(Some(bytes_max));
        let automaton = thompson::Compiler::new().configure(config).build(regex).map_err(|error| {
            if error.size_limit().is_some() { PatternError::TooLarge } else { PatternError::Unsupported }
        })?;
        self.reserve(automaton.memory_usage())?;
        Ok(Pattern::Automaton(automaton))
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), PatternError> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(PatternError::TooLarge)?;
        Ok(())
    }

    /// Compiles the keys of `patternProperties`. `jsonschema` matches them itself; these copies measure what that costs.
    pub(super) fn name_patterns(&mut self, subschemas: &[&Value]) -> Result<Patterns, FieldError> {
        let groups = subschemas.iter().filter_map(|schema| schema.get("patternProperties")?.as_object());
        let mut patterns = Patterns::new();
        for text in groups.flat_map(Map::keys).collect::<BTreeSet<_>>() {
            let compiled = self.compile(text).and_then(|pattern| {
                // The library keeps automata for both directions, and a cache.
                self.reserve(3 * pattern.bytes() + LIBRARY_CACHE_BYTES_MAX).map(|()| pattern)
            });
            match compiled {
                Ok(pattern) => drop(patterns.insert(text.clone(), pattern)),
                // The library reports it with its location, unless it is in an unused definition.
                Err(PatternError::Unsupported) => {}
                Err(error) => return Err(fault(error.describe(text))),
            }
        }
        Ok(patterns)
    }

    /// Returns a copy of `schema` whose patterns avoid the syntax that only JavaScript accepts, or `None` if they all do.
    pub(super) fn portable(&mut self, schema: &Value, subschemas: &[&Value]) -> Result<Option<Value>, FieldError> {
        let mut texts = BTreeSet::new();
        for subschema in subschemas {
            texts.extend(subschema.get("pattern").and_then(Value::as_str));
            let names = subschema.get("patternProperties").and_then(Value::as_object);
            texts.extend(names.into_iter().flat_map(Map::keys).map(String::as_str));
        }
        let mut replacements = BTreeMap::new();
        for text in texts {
            let strict = dialect::to_strict(text);
            if strict == text {
                continue;
            }
            self.reserve(parsing_bytes(text)).map_err(|error| fault(error.describe(text)))?;
            // A pattern that compiles as written keeps its meaning.
            if !to_rust_regex(text).is_ok_and(|regex| syntax::parse(&regex).is_ok()) {
                replacements.insert(text, strict);
            }
        }
        if replacements.is_empty() {
            return Ok(None);
        }
        let subschemas = subschemas.iter().map(|subschema| std::ptr::from_ref(*subschema)).collect();
        Ok(Some(replace_patterns(schema, &subschemas, &replacements)))
    }
}

fn replace_patterns(
    value: &Value,
    subschemas: &BTreeSet<*const Value>,
    replacements: &BTreeMap<&str, String>,
) -> Value {
    let copy = |inner| replace_patterns(inner, subschemas, replacements);
    let mut members: Map<String, Value> = match value {
        Value::Array(items) => return items.iter().map(copy).collect(),
        Value::Object(members) => members.iter().map(|(name, inner)| (name.clone(), copy(inner))).collect(),
        scalar => return scalar.clone(),
    };
    if !subschemas.contains(&std::ptr::from_ref(value)) {
        return Value::Object(members);
    }
    let replace = |text: &str| replacements.get(text).cloned().unwrap_or_else(|| text.to_owned());
    if let Some(Value::String(text)) = members.get_mut("pattern") {
        *text = replace(text);
    }
    if let Some(Value::Object(names)) = members.get_mut("patternProperties") {
        for (text, mut schema) in std::mem::take(names) {
            let text = replace(&text);
            if let Some(other) = names.remove(&text) {
                schema = json!({"allOf": [other, schema]});
            }
            names.insert(text, schema);
        }
    }
    Value::Object(members)
}

/// Estimates the cost of parsing a pattern, which happens before the automaton's size limit applies.
fn parsing_bytes(pattern: &str) -> usize {
    let ignores_case = pattern.split("(?").skip(1).any(|group| {
        let mut flags = group.chars().take_while(|flag| flag.is_ascii_alphabetic() || *flag == '-');
        flags.any(|flag| flag == 'i')
    });
    // Case folding visits every character of a class.
    let class_bytes = if ignores_case { 64 << 10 } else { 0 };
    let costs = [
        ("\\", 1 << 10),
        (".", 1 << 10),
        ("\\s", 3 << 10),
        ("\\S", 3 << 10),
        ("\\p", 16 << 10),
        ("\\P", 16 << 10),
        ("[", class_bytes),
        (".", class_bytes),
        ("\\", class_bytes),
        // The translator parses the whole pattern again after each control escape.
        ("\\c", 16 * pattern.len()),
    ];
    costs.iter().map(|(syntax, bytes)| pattern.matches(syntax).count() * bytes).sum()
}

/// The `pattern` keyword, with matching charged to the event's steps.
pub(super) struct PatternKeyword {
    pub(super) text: String,
    pub(super) pattern: Arc<Pattern>,
}

impl<'i> Keyword<'i, Counted> for PatternKeyword {
    fn is_valid(&self, node: Node<'i>) -> bool {
        node.text().is_none_or(|text| self.pattern.is_match(text, node.steps()))
    }

    fn validate(&self, node: Node<'i>) -> Result<(), ValidationError<'i>> {
        if self.is_valid(node) {
            return Ok(());
        }
        // The library copies the value into the error.
        node.steps().take(4 * node.text().map_or(0, str::len) as u64);
        Err(ValidationError::custom(format!("value does not match \"{}\"", excerpt(&self.text))))
    }
}
