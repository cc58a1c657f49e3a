//! JSON Schema validation and compatibility, built on the `jsonschema` crate.

mod changes;
mod patterns;
mod shape;
mod steps;
mod warnings;

use std::sync::{Mutex, PoisonError};

pub use changes::ALTERNATIVES_MAX;
use jsonschema::{Keyword, ValidationError, Validator};
pub use patterns::PATTERNS_BYTES_MAX;
use patterns::{PatternCompiler, PatternKeyword, Patterns};
use serde_json::Value;
use shape::{SchemaGraph, Shape};
use steps::{Counted, Node, Steps};
pub use warnings::json_schema_warnings;

use crate::{Compatibility, FieldError, Origin, at, essence, excerpt, fault, is_json};

/// The base step budget for validating one event. A step is one access to one value.
pub const STEPS_MIN: u64 = 100_000;
/// Additional steps per byte of event data.
pub const STEPS_PER_BYTE: u64 = 64;
/// Bounds the validator's recursion: the data's depth multiplied by the nesting of the subschemas that apply to one
/// value.
const CALLS_MAX: u32 = 500;
/// Memory for the errors that the library collects before it reports one.
const ERRORS_BYTES_MAX: usize = 16 << 20;
/// Estimated size of one error, excluding its path and its copy of the schema.
const ERROR_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct Json {
    source: Value,
    /// Bytes of the schema.
    bytes: usize,
    shape: Shape,
    /// The keys of every `patternProperties`.
    name_patterns: Patterns,
    /// Whether any subschema has the format `regex`.
    has_regex_format: bool,
    validator: Validator<Counted>,
}

impl Json {
    pub(crate) fn new(text: &[u8], origin: Origin) -> Result<Json, FieldError> {
        let mut source: Value =
            serde_json::from_slice(text).map_err(|error| fault(format!("the schema is not valid JSON: {error}")))?;
        let mut compiler = PatternCompiler::new(origin);
        // The limits are checked first, because the library has none.
        let mut graph = SchemaGraph::new(&source)?;
        if let Some(portable) = compiler.portable(&source, &graph.subschemas)? {
            source = portable;
            graph = SchemaGraph::new(&source)?;
        }
        let name_patterns = compiler.name_patterns(&graph.subschemas)?;
        let has_regex_format =
            graph.subschemas.iter().any(|schema| schema.get("format").and_then(Value::as_str) == Some("regex"));
        let shape = graph.shape;

        let compiler = Mutex::new(compiler);
        let options = jsonschema::options_for::<Counted>().offline().with_pattern_options(patterns::library_options());
        let options = options.with_keyword("pattern", move |_, value, _| {
            let text = value.as_str().ok_or_else(|| ValidationError::custom("a pattern must be a string"))?;
            let pattern = compiler.lock().unwrap_or_else(PoisonError::into_inner).compile(text);
            let pattern = pattern.map_err(|error| ValidationError::custom(error.describe(text)))?;
            Ok(Box::new(PatternKeyword { text: text.to_owned(), pattern }) as Box<dyn for<'i> Keyword<'i, Counted>>)
        });
        let validator = options.build(&source).map_err(|error| {
            let path = error.instance_path().as_str().to_owned();
            at(path, format!("invalid JSON Schema: {}", excerpt(&error.to_string())))
        })?;
        Ok(Json { source, bytes: text.len(), shape, name_patterns, has_regex_format, validator })
    }

    /// Validates data and deducts the steps from `allowance`. Returns `None` if that is not enough.
    pub(crate) fn check(&self, content_type: &str, data: &[u8], allowance: &mut u64) -> Option<Result<(), FieldError>> {
        let (value, extent) = match self.parse(content_type, data) {
            Ok(parsed) => parsed,
            Err(fault) => return Some(Err(fault)),
        };
        let steps_max = STEPS_MIN + STEPS_PER_BYTE * data.len() as u64;
        let steps = self.steps(steps_max.min(*allowance), 0);
        let is_valid = self.validator.is_valid(Node::new(&value, &steps));
        steps.deduct_from(allowance)?;
        if steps.are_used_up() {
            return Some(Err(fault(format!(
                "validation takes more than {steps_max} steps (schema_steps_max): the schema evaluates the same values \
                 too often, or a pattern is too expensive for this text"
            ))));
        }
        if is_valid {
            return Some(Ok(()));
        }

        // To explain a failure, the library collects the errors of all alternatives.
        let errors_max = ERRORS_BYTES_MAX / (ERROR_BYTES + self.bytes + extent.path_bytes);
        let steps = self.steps(steps_max.min(*allowance), steps_max / (1 + errors_max as u64));
        let explained = self.validator.validate(Node::new(&value, &steps));
        steps.deduct_from(allowance)?;
        Some(Err(match explained {
            // The data itself stays out of messages and logs.
            Err(error) if !steps.are_used_up() => {
                at(error.instance_path().as_str(), excerpt(&error.masked().to_string()))
            }
            _ => fault("it violates the schema in too many places to list"),
        }))
    }

    fn parse(&self, content_type: &str, data: &[u8]) -> Result<(Value, Extent), FieldError> {
        let essence = essence(content_type);
        if !essence.is_empty() && !is_json(&essence) {
            let reason = format!("its datacontenttype is {}: use application/json, or none", excerpt(&essence));
            return Err(fault(reason));
        }
        let value: Value =
            serde_json::from_slice(data).map_err(|error| fault(format!("it is not valid JSON: {error}")))?;
        let extent = Extent::of(&value);
        if extent.levels * self.shape.levels > CALLS_MAX {
            let most = CALLS_MAX / self.shape.levels;
            return Err(fault(format!("it has {} levels, and this schema allows at most {most}", extent.levels)));
        }
        Ok((value, extent))
    }

    fn steps(&self, steps_max: u64, steps_per_error: u64) -> Steps<'_> {
        let steps_per_value = 1 + u64::from(self.shape.subschemas) / 8;
        Steps::new(steps_max, steps_per_value, steps_per_error)
            .matching_names(&self.name_patterns)
            .parsing_regexes(self.has_regex_format)
    }

    pub(crate) fn may_follow(&self, old: &Json, rule: Compatibility) -> Result<(), FieldError> {
        changes::check(self, old, rule)
    }
}

/// The depth of a JSON value.
#[derive(Clone, Copy, Default)]
struct Extent {
    levels: u32,
    /// Length of the longest path.
    path_bytes: usize,
}

impl Extent {
    fn of(value: &Value) -> Extent {
        let inner = match value {
            Value::Array(items) => items.iter().map(Extent::of).reduce(Extent::or),
            Value::Object(members) => {
                members.iter().map(|(name, value)| Extent::of(value).below(name)).reduce(Extent::or)
            }
            _ => None,
        };
        let inner = inner.unwrap_or_default();
        Extent { levels: inner.levels + 1, path_bytes: inner.path_bytes + 1 }
    }

    fn below(self, name: &str) -> Extent {
        Extent { path_bytes: self.path_bytes + name.len(), ..self }
    }

    fn or(self, other: Extent) -> Extent {
        Extent { levels: self.levels.max(other.levels), path_bytes: self.path_bytes.max(other.path_bytes) }
    }
}
