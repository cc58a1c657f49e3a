//! Measures how many subschemas apply to a single value, and how deeply they nest.
//!
//! Step counting covers only reads of event data. These limits bound the validator's work and recursion between two
//! reads.

use std::collections::BTreeMap;

use referencing::{Draft, Registry, Resolver};
use serde_json::{Map, Value};

use crate::{FieldError, excerpt, fault};

/// Maximum number of subschemas that apply to one value. A subschema counts once for each path that leads to it.
pub(super) const SUBSCHEMAS_MAX: u32 = 2_000;
/// Maximum nesting of the subschemas that apply to one value.
pub(super) const LEVELS_MAX: u32 = 64;

/// The number and nesting depth of the subschemas that apply to one value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shape {
    pub(super) subschemas: u32,
    pub(super) levels: u32,
}

/// The subschemas of a schema and the references between them.
pub(super) struct SchemaGraph<'a> {
    pub(super) root: &'a Value,
    pub(super) draft: Draft,
    /// Whether a subschema selects another draft than the root, or the root selects an unknown one.
    pub(super) mixes_drafts: bool,
    /// The largest shape of any subschema.
    pub(super) shape: Shape,
    /// Every subschema that is an object.
    pub(super) subschemas: Vec<&'a Value>,
    /// The target of each subschema's `$ref`, unless it is in a metaschema.
    targets: BTreeMap<*const Value, &'a Value>,
}

impl<'a> SchemaGraph<'a> {
    /// # Errors
    /// A subschema refers back to itself for the same value, is too large, or has a reference without a target.
    pub(super) fn new(root: &'a Value) -> Result<SchemaGraph<'a>, FieldError> {
        const BASE: &str = "json-schema:///";
        let draft = Draft::default().detect(root);
        let unresolved = |error: &dyn std::fmt::Display| fault(format!("its references cannot be used: {error}"));
        let registry = Registry::new().draft(draft).add(BASE, draft.create_resource_ref(root));
        let registry = registry.and_then(|registry| registry.prepare()).map_err(|error| unresolved(&error))?;
        let base = referencing::uri::from_str(BASE).map_err(|error| unresolved(&error))?;

        let mut walk = Walk::default();
        let mut shape = Shape::default();
        let mut mixes_drafts = draft == Draft::Unknown;
        walk.todo.push(Part { schema: root, resolver: registry.resolver(base), draft }.child(root)?);
        while let Some(part) = walk.todo.pop() {
            let inner = walk.shape(&part, 0)?;
            shape.subschemas = shape.subschemas.max(inner.subschemas);
            shape.levels = shape.levels.max(inner.levels);
        }

        // The walk's references borrow from the registry, so the same values are looked up in the document by address.
        let mut values = BTreeMap::new();
        let mut subschemas = Vec::new();
        let mut pending = vec![root];
        while let Some(value) = pending.pop() {
            values.insert(std::ptr::from_ref(value), value);
            if walk.seen.contains_key(&std::ptr::from_ref(value)) {
                mixes_drafts |= draft.detect(value) != draft;
                subschemas.push(value);
            }
            pending.extend(value.as_array().into_iter().flatten());
            pending.extend(value.as_object().into_iter().flat_map(Map::values));
        }
        let targets = walk.targets.iter().filter_map(|(from, to)| Some((*from, *values.get(to)?))).collect();
        Ok(SchemaGraph { root, draft, mixes_drafts, shape, subschemas, targets })
    }

    /// Returns the target of a subschema's `$ref`.
    pub(super) fn target(&self, schema: &Value) -> Option<&'a Value> {
        self.targets.get(&std::ptr::from_ref(schema)).copied()
    }
}

/// A subschema, with the base URI and draft that apply inside it.
#[derive(Clone)]
struct Part<'a> {
    schema: &'a Value,
    resolver: Resolver<'a>,
    draft: Draft,
}

/// A traversal of a schema. Subschemas are identified by address, so each one is measured only once.
#[derive(Default)]
struct Walk<'a> {
    /// `None` while a subschema is being visited, which detects cycles.
    seen: BTreeMap<*const Value, Option<Shape>>,
    todo: Vec<Part<'a>>,
    targets: BTreeMap<*const Value, *const Value>,
}

impl<'a> Walk<'a> {
    fn shape(&mut self, part: &Part<'a>, level: u32) -> Result<Shape, FieldError> {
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
        for inner in part.draft.subresources_of(part.schema) {
            self.todo.push(part.child(inner)?);
        }
        let mut applied = part.of_the_same_value(keywords)?;
        if let Some(Value::String(reference)) = keywords.get("$ref") {
            let target = part.referred(reference)?;
            self.targets.insert(part.schema, target.schema);
            applied.push(target);
        }
        let mut shape = Shape { subschemas: 1, levels: 0 };
        for inner in applied {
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
    /// Enters a subschema, applying its `$schema` and `$id`.
    fn child(&self, schema: &'a Value) -> Result<Part<'a>, FieldError> {
        let draft = self.draft.detect(schema);
        let resolver = self.resolver.in_subresource(draft.create_resource_ref(schema));
        let resolver =
            resolver.map_err(|error| fault(format!("its $id cannot be used: {}", excerpt(&error.to_string()))))?;
        Ok(Part { schema, resolver, draft })
    }

    /// Returns the inline subschemas that apply to the same value as this one.
    fn of_the_same_value(&self, keywords: &'a Map<String, Value>) -> Result<Vec<Part<'a>>, FieldError> {
        let mut all: Vec<&Value> = Vec::new();
        for (keyword, value) in keywords {
            match (keyword.as_str(), value) {
                ("allOf" | "anyOf" | "oneOf", Value::Array(inner)) => all.extend(inner),
                ("not" | "if" | "then" | "else", inner) => all.push(inner),
                ("dependentSchemas" | "dependencies", Value::Object(inner)) => all.extend(inner.values()),
                // Their targets depend on the path that the validator took.
                ("$dynamicRef" | "$recursiveRef", Value::String(_)) => {
                    return Err(fault(format!("{keyword} is not supported: use $ref")));
                }
                _ => {}
            }
        }
        all.into_iter().map(|inner| self.child(inner)).collect()
    }

    /// Follows a reference. The lookup has already applied the target's `$id`.
    fn referred(&self, reference: &str) -> Result<Part<'a>, FieldError> {
        let found = self.resolver.lookup(reference).map_err(|error| {
            fault(format!(
                "the reference {} cannot be resolved within the schema: {}",
                excerpt(reference),
                excerpt(&error.to_string())
            ))
        })?;
        let (schema, resolver, draft) = found.into_inner();
        Ok(Part { schema, resolver, draft: draft.detect(schema) })
    }
}
