//! Compatibility of JSON Schema versions. Each version is a set of values, and the reader's set must contain the
//! writer's.

mod describe;
mod example;
mod expansion;
mod structure;

use jsonschema::canonical::{self, CanonicalSchema, CanonicalizationError, Containment, PreparedDocument};
use serde_json::Value;

pub use self::expansion::ALTERNATIVES_MAX;
use super::shape::SchemaGraph;
use super::{Json, patterns};
use crate::{Compatibility, FieldError, at, excerpt, fault};

/// Maximum number of subschemas that are compared to locate a difference.
const LOCATIONS_MAX: usize = 50;
/// The difference of two versions only improves the error message, and costs far more than comparing them.
const SUBTRACTION_COST_MAX: u64 = ALTERNATIVES_MAX / 20;

/// Checks that `new` is a compatible successor of `old`.
pub(super) fn check(new: &Json, old: &Json, rule: Compatibility) -> Result<(), FieldError> {
    if new.source == old.source {
        return Ok(());
    }
    if rule.backward() {
        check_reader(new, old, true)?;
    }
    if rule.forward() {
        check_reader(old, new, false)?;
    }
    Ok(())
}

/// Checks that `reader` accepts every value that `writer` accepts.
fn check_reader(reader: &Json, writer: &Json, reader_is_new: bool) -> Result<(), FieldError> {
    let reader_graph = SchemaGraph::new(&reader.source)?;
    let writer_graph = SchemaGraph::new(&writer.source)?;
    if structure::covers(&reader_graph, &writer_graph, &reader.name_patterns) {
        return Ok(());
    }
    let cost = expansion::cost(&reader_graph).max(expansion::cost(&writer_graph));
    if cost > ALTERNATIVES_MAX {
        return Err(fault(format!(
            "cannot determine whether the versions are compatible: their alternatives multiply to more than \
             {ALTERNATIVES_MAX} (schema_alternatives_max)"
        )));
    }
    VersionPair {
        reader: &Version::new(&reader.source)?,
        writer: &Version::new(&writer.source)?,
        reader_is_new,
        subtracts: cost <= SUBTRACTION_COST_MAX,
    }
    .check()
}

struct Version<'a> {
    source: &'a Value,
    prepared: PreparedDocument<'a>,
}

impl Version<'_> {
    fn new(source: &Value) -> Result<Version<'_>, FieldError> {
        let options = canonical::options().offline().with_pattern_options(patterns::library_options());
        let prepared = options.prepare(source).map_err(|error| fault(unjudged(&error)))?;
        Ok(Version { source, prepared })
    }
}

fn unjudged(error: &CanonicalizationError) -> String {
    format!("cannot determine whether the versions are compatible: {}", excerpt(&error.to_string()))
}

/// The reader's and the writer's version of a schema.
struct VersionPair<'a> {
    reader: &'a Version<'a>,
    writer: &'a Version<'a>,
    reader_is_new: bool,
    /// Whether to compute the values that only the writer accepts.
    subtracts: bool,
}

/// How the versions differ at one location.
enum Difference {
    /// The values that only the writer's schema accepts, if they could be computed.
    LeftOver(Option<Value>),
    Undetermined(String),
}

impl VersionPair<'_> {
    /// Checks that the reader's schema accepts every value that the writer's accepts.
    fn check(&self) -> Result<(), FieldError> {
        let Err(mut difference) = self.compare("") else { return Ok(()) };
        let mut path = String::new();
        let mut remaining = LOCATIONS_MAX;
        // The innermost difference gives the most specific error.
        while let Some(inner) = self.inside(&path, &mut remaining) {
            (path, difference) = inner;
        }
        let sources = self.reader.source.pointer(&path).zip(self.writer.source.pointer(&path));
        let left = if let Difference::LeftOver(left) = &difference { left.as_ref() } else { None };
        let example = sources.and_then(|(reader, writer)| example::between(reader, writer, left));
        let example = example.map(|data| format!("; {} is rejected, for example", excerpt(&data.to_string())));
        // An example can prove an incompatibility that the library could not determine.
        if let (Difference::Undetermined(why), None) = (&difference, &example) {
            return Err(at(path, why));
        }
        if let Some((keyword, what)) =
            sources.and_then(|(reader, writer)| describe::change(reader, writer, self.reader_is_new))
        {
            return Err(at(format!("{path}/{keyword}"), what + &example.unwrap_or_default()));
        }
        let what = "data that is valid in one version is invalid in the other";
        let more = example.or_else(|| left.map(|left| format!(": {}", excerpt(&left.to_string()))));
        Err(at(path, what.to_owned() + &more.unwrap_or_default()))
    }

    /// Compares the subschemas at a JSON pointer.
    fn compare(&self, pointer: &str) -> Result<(), Difference> {
        let at = |version: &Version<'_>| version.prepared.canonicalize_at(pointer);
        let unjudged = |error| Difference::Undetermined(unjudged(&error));
        let reader = at(self.reader).map_err(unjudged)?;
        let writer = at(self.writer).map_err(unjudged)?;
        match reader.covers(&writer).map_err(unjudged)? {
            Containment::Yes => Ok(()),
            Containment::No => Err(Difference::LeftOver(self.subtracts.then(|| left_over(&reader, &writer)).flatten())),
            Containment::Unknown => {
                Err(Difference::Undetermined("cannot determine whether the versions are compatible here".to_owned()))
            }
        }
    }

    /// Returns the path and the difference of the first child of `path` in which the versions differ.
    fn inside(&self, path: &str, remaining: &mut usize) -> Option<(String, Difference)> {
        let reader = self.reader.source.pointer(path)?;
        let writer = self.writer.source.pointer(path)?;
        let names = reader.get("properties").and_then(Value::as_object).into_iter().flat_map(|all| all.keys());
        let names = names.map(|name| format!("/properties/{}", name.replace('~', "~0").replace('/', "~1")));
        for step in names.chain(["/items".to_owned(), "/additionalProperties".to_owned()]) {
            if reader.pointer(&step).is_none() || writer.pointer(&step).is_none() {
                continue;
            }
            *remaining = remaining.checked_sub(1)?;
            let inner = format!("{path}{step}");
            if let Err(difference) = self.compare(&inner) {
                return Some((inner, difference));
            }
        }
        None
    }
}

fn left_over(reader: &CanonicalSchema, writer: &CanonicalSchema) -> Option<Value> {
    let mut left = writer.subtract(reader).ok()?.to_json_schema();
    left.as_object_mut().map(|schema| schema.remove("$schema"));
    Some(left)
}
