//! JSON Schema: events are checked, and versions compared, by the crate `jsonschema`.

mod changes;
mod shape;
mod steps;

use jsonschema::{PatternOptions, Regex, Validator};
use serde_json::Value;
use shape::Shape;
use steps::{Counted, Node, Steps};

use crate::{Compatibility, Fault, at, essence, fault, is_json, shown};

/// Steps that the check of any event may take: a step looks at one value once.
pub const STEPS_MIN: u64 = 100_000;
/// Steps more for each byte of the event.
pub const STEPS_PER_BYTE: u64 = 64;
/// Levels of an event times the levels of its schema that look at one value: a validator calls itself for each.
const CALLS_MAX: u32 = 500;
/// Memory for the errors from which the one that is told is chosen.
const ERRORS_BYTES_MAX: usize = 16 << 20;
/// Memory of one error, without its path and what it quotes of the schema.
const ERROR_BYTES: usize = 4 << 10;

/// Bytes that a compiled pattern may take.
const PATTERN_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct Json {
    source: Value,
    /// Bytes of the schema.
    bytes: usize,
    shape: Shape,
    validator: Validator<Counted>,
}

/// Patterns take time in proportion to the data: an event must not hold a node up.
fn patterns() -> PatternOptions<Regex> {
    PatternOptions::regex().size_limit(PATTERN_BYTES_MAX)
}

impl Json {
    pub(crate) fn new(text: &[u8]) -> Result<Json, Fault> {
        let source: Value =
            serde_json::from_slice(text).map_err(|error| fault(format!("the schema is not valid JSON: {error}")))?;
        // Before the library compiles what it could not use.
        let shape = shape::measure(&source)?;
        let options = jsonschema::options_for::<Counted>().offline().with_pattern_options(patterns());
        let validator = options.build(&source).map_err(|error| {
            let path = error.instance_path().as_str().to_owned();
            at(path, format!("invalid JSON Schema: {}", shown(&error.to_string())))
        })?;
        Ok(Json { source, bytes: text.len(), shape, validator })
    }

    pub(crate) fn check(&self, content_type: &str, data: &[u8]) -> Result<(), Fault> {
        let essence = essence(content_type);
        if !essence.is_empty() && !is_json(&essence) {
            let reason = format!("its datacontenttype is {}: use application/json, or none", shown(&essence));
            return Err(fault(reason));
        }
        let value: Value =
            serde_json::from_slice(data).map_err(|error| fault(format!("it is not valid JSON: {error}")))?;
        let extent = Extent::of(&value);
        if extent.levels * self.shape.levels > CALLS_MAX {
            let most = CALLS_MAX / self.shape.levels;
            return Err(fault(format!("it has {} levels, and this schema allows at most {most}", extent.levels)));
        }
        let steps_max = STEPS_MIN + STEPS_PER_BYTE * data.len() as u64;
        let each_value = 1 + u64::from(self.shape.subschemas) / 8;
        let steps = Steps::new(steps_max, each_value, 0);
        let fits = self.validator.is_valid(Node::new(&value, &steps));
        if steps.are_used_up() {
            return Err(fault(format!(
                "validation takes more than {steps_max} steps (schema_steps_max): the schema evaluates the same values \
             too often"
            )));
        }
        if fits {
            return Ok(());
        }
        let errors_max = ERRORS_BYTES_MAX / (ERROR_BYTES + self.bytes + extent.path_bytes);
        self.explain(&value, &Steps::new(steps_max, each_value, steps_max / (1 + errors_max as u64)))
    }

    /// What is wrong with data that does not fit. The library gathers errors of all alternatives for that, and theirs.
    fn explain(&self, value: &Value, steps: &Steps) -> Result<(), Fault> {
        let found = self.validator.validate(Node::new(value, steps));
        match found {
            // The data itself stays out of messages and logs.
            Err(error) if !steps.are_used_up() => {
                Err(at(error.instance_path().as_str(), shown(&error.masked().to_string())))
            }
            _ => Err(fault("it violates the schema in too many places to list")),
        }
    }

    pub(crate) fn may_follow(&self, old: &Json, rule: Compatibility) -> Result<(), Fault> {
        changes::check(&self.source, &old.source, rule)
    }
}

/// How far data goes down.
#[derive(Clone, Copy, Default)]
struct Extent {
    levels: u32,
    /// Of the longest path.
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
