//! How much of a schema looks at one and the same value. The steps of an event count what is read of its data; this bounds what a
//! schema does between two such steps, and how deep it calls itself.

use std::collections::BTreeMap;

use referencing::{Draft, Registry, Resolver};
use serde_json::{Map, Value};

use crate::{Fault, fault, shown};

/// Subschemas that may look at one value, each as often as a reference or a combination leads to it.
pub(super) const SUBSCHEMAS_MAX: u32 = 2_000;
/// How deep such subschemas may stand in each other.
pub(super) const LEVELS_MAX: u32 = 64;

/// The subschemas that look at one value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) subschemas: u32,
    pub(super) levels: u32,
}

/// The largest shape of any part of a schema.
///
/// # Errors
/// A part refers back to itself for the same value, or is too large, or refers to what is not there.
pub(super) fn measure(schema: &Value) -> Result<Shape, Fault> {
    const BASE: &str = "json-schema:///";
    let draft = Draft::default().detect(schema);
    let unresolved = |error: &dyn std::fmt::Display| fault(format!("its references cannot be used: {error}"));
    let registry = Registry::new().draft(draft).add(BASE, draft.create_resource_ref(schema));
    let registry = registry.and_then(|registry| registry.prepare()).map_err(|error| unresolved(&error))?;
    let base = referencing::uri::from_str(BASE).map_err(|error| unresolved(&error))?;
    let mut walk = Walk::default();
    let mut largest = Shape::default();
    walk.todo.push(Part { schema, resolver: registry.resolver(base), draft });
    while let Some(part) = walk.todo.pop() {
        let shape = walk.shape(&part, 0)?;
        largest.subschemas = largest.subschemas.max(shape.subschemas);
        largest.levels = largest.levels.max(shape.levels);
    }
    Ok(largest)
}

#[derive(Clone)]
struct Part<'a> {
    schema: &'a Value,
    resolver: Resolver<'a>,
    draft: Draft,
}

/// Parts are known by their addresses: a reference leads to the same one again.
#[derive(Default)]
struct Walk<'a> {
    /// None while a part is looked at.
    seen: BTreeMap<*const Value, Option<Shape>>,
    todo: Vec<Part<'a>>,
}

impl<'a> Walk<'a> {
    fn shape(&mut self, part: &Part<'a>, level: u32) -> Result<Shape, Fault> {
        let Some(keywords) = part.schema.as_object() else { return Ok(Shape { subschemas: 1, levels: 1 }) };
        match self.seen.get(&std::ptr::from_ref(part.schema)) {
            Some(Some(shape)) => return Ok(*shape),
            Some(None) => {
                return Err(fault("a subschema refers back to itself for the same value, which never terminates"));
            }
            None if level == LEVELS_MAX => {
                return Err(fault(format!("more than {LEVELS_MAX} levels of it apply to the same value")));
            }
            None => self.seen.insert(part.schema, None),
        };
        let part = part.entered()?;
        self.todo.extend(part.draft.subresources_of(part.schema).map(|inner| part.with(inner)));
        let mut shape = Shape { subschemas: 1, levels: 0 };
        for inner in part.of_the_same_value(keywords)? {
            let inner = self.shape(&inner, level + 1)?;
            shape.subschemas = shape.subschemas.saturating_add(inner.subschemas);
            shape.levels = shape.levels.max(inner.levels);
        }
        shape.levels += 1;
        if shape.subschemas > SUBSCHEMAS_MAX {
            return Err(fault(format!("more than {SUBSCHEMAS_MAX} subschemas of it apply to the same value")));
        }
        if shape.levels > LEVELS_MAX {
            return Err(fault(format!("more than {LEVELS_MAX} levels of it apply to the same value")));
        }
        self.seen.insert(part.schema, Some(shape));
        Ok(shape)
    }
}

impl<'a> Part<'a> {
    /// The part with what its own `$schema` and `$id` say.
    fn entered(&self) -> Result<Part<'a>, Fault> {
        let draft = self.draft.detect(self.schema);
        let resolver = self.resolver.in_subresource(draft.create_resource_ref(self.schema));
        let resolver =
            resolver.map_err(|error| fault(format!("its $id cannot be used: {}", shown(&error.to_string()))))?;
        Ok(Part { schema: self.schema, resolver, draft })
    }

    fn with(&self, schema: &'a Value) -> Part<'a> {
        Part { schema, ..self.clone() }
    }

    /// The subschemas that look at the value that this one looks at, not at what is in it.
    fn of_the_same_value(&self, keywords: &'a Map<String, Value>) -> Result<Vec<Part<'a>>, Fault> {
        let mut all = Vec::new();
        for (keyword, value) in keywords {
            match (keyword.as_str(), value) {
                ("allOf" | "anyOf" | "oneOf", Value::Array(inner)) => all.extend(inner.iter().map(|it| self.with(it))),
                ("not" | "if" | "then" | "else", inner) => all.push(self.with(inner)),
                ("dependentSchemas" | "dependencies", Value::Object(inner)) => {
                    all.extend(inner.values().map(|it| self.with(it)));
                }
                ("$ref", Value::String(reference)) => all.push(self.referred(reference)?),
                // Where they lead depends on how a validator came to them.
                ("$dynamicRef" | "$recursiveRef", Value::String(_)) => {
                    return Err(fault(format!("{keyword} is not supported: use $ref")));
                }
                _ => {}
            }
        }
        Ok(all)
    }

    fn referred(&self, reference: &str) -> Result<Part<'a>, Fault> {
        let found = self.resolver.lookup(reference).map_err(|error| {
            fault(format!(
                "the reference {} cannot be resolved within the schema: {}",
                shown(reference),
                shown(&error.to_string())
            ))
        })?;
        let (schema, resolver, draft) = found.into_inner();
        Ok(Part { schema, resolver, draft })
    }
}
