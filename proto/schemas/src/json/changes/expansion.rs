//! Estimates the cost of a schema's canonical form, which multiplies alternatives out. `jsonschema` cannot be interrupted while it
//! builds that form, and its own limits allow hundreds of megabytes.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::json::shape::SchemaGraph;

/// The largest [`cost`] for which two versions are compared as sets of values (`schema_alternatives_max`).
pub const ALTERNATIVES_MAX: u64 = 100_000;
/// Bounds the stack. A longer chain of subschemas counts as too expensive.
const DEPTH_MAX: usize = 200;

/// Returns the number of alternatives multiplied by their total size, summed over the subschemas that combine others.
pub(super) fn cost(graph: &SchemaGraph<'_>) -> u64 {
    let mut estimate = Estimate { graph, known: BTreeMap::new(), cost: 0 };
    estimate.expand(graph.root, 0);
    estimate.cost
}

/// A union of alternatives.
#[derive(Clone, Copy)]
struct Union {
    count: u64,
    /// Keywords and properties of all alternatives.
    size: u64,
}

impl Union {
    const NOTHING: Union = Union { count: 0, size: 0 };
    const ANYTHING: Union = Union { count: 1, size: 0 };

    fn or(self, other: Union) -> Union {
        Union { count: self.count.saturating_add(other.count), size: self.size.saturating_add(other.size) }
    }

    fn and(self, other: Union) -> Union {
        let size = self.size.saturating_mul(other.count).saturating_add(other.size.saturating_mul(self.count));
        Union { count: self.count.saturating_mul(other.count), size }
    }
}

/// The values that a schema accepts, and those that it rejects.
#[derive(Clone, Copy)]
struct Expansion {
    accepted: Union,
    rejected: Union,
}

impl Expansion {
    const LEAF: Expansion = Expansion { accepted: Union::ANYTHING, rejected: Union { count: 1, size: 1 } };

    fn negate(self) -> Expansion {
        Expansion { accepted: self.rejected, rejected: self.accepted }
    }

    fn and(self, other: Expansion) -> Expansion {
        Expansion { accepted: self.accepted.and(other.accepted), rejected: self.rejected.or(other.rejected) }
    }

    fn or(self, other: Expansion) -> Expansion {
        self.negate().and(other.negate()).negate()
    }
}

struct Estimate<'a> {
    graph: &'a SchemaGraph<'a>,
    known: BTreeMap<*const Value, Expansion>,
    cost: u64,
}

impl<'a> Estimate<'a> {
    fn expand(&mut self, schema: &'a Value, depth: usize) -> Expansion {
        let Some(keywords) = schema.as_object() else { return Expansion::LEAF };
        if let Some(known) = self.known.get(&std::ptr::from_ref(schema)) {
            return *known;
        }
        if depth == DEPTH_MAX {
            self.cost = u64::MAX;
            return Expansion::LEAF;
        }
        // The canonical form does not expand a reference that leads back here.
        self.known.insert(schema, Expansion::LEAF);

        let mut expansion = self.own_keywords(schema, depth + 1);
        let mut combines = false;
        // Several patterns can match one name.
        if let Some(patterns) = schema.get("patternProperties").and_then(Value::as_object) {
            for inner in patterns.values() {
                expansion.accepted = expansion.accepted.and(self.expand(inner, depth + 1).accepted);
            }
            combines = true;
        }
        for (keyword, value) in keywords {
            if let Some(part) = self.combinator(schema, keyword, value, depth + 1) {
                expansion = expansion.and(part);
                combines |= keyword != "$ref" || schema.get("properties").is_some() || schema.get("items").is_some();
            }
        }
        if combines {
            self.cost = self.cost.saturating_add(expansion.accepted.count.saturating_mul(expansion.accepted.size));
        }
        self.known.insert(schema, expansion);
        expansion
    }

    /// Members and items expand independently of each other, so only the largest multiplies with other schemas of this value.
    fn own_keywords(&mut self, schema: &'a Value, depth: usize) -> Expansion {
        let mut accepted = Union::ANYTHING;
        let mut rejected = Union::NOTHING;
        let mut size = 0;
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            let children: Vec<&Value> = match (keyword.as_str(), value) {
                ("properties" | "patternProperties", Value::Object(members)) => members.values().collect(),
                ("items" | "prefixItems" | "required", Value::Array(items)) => items.iter().collect(),
                ("enum", Value::Array(values)) => {
                    size += values.len() as u64 / 8;
                    vec![&Value::Null]
                }
                ("items" | "additionalItems" | "additionalProperties" | "contains" | "propertyNames", _) => vec![value],
                ("unevaluatedItems" | "unevaluatedProperties", _) => vec![value],
                (
                    "$ref" | "$defs" | "definitions" | "allOf" | "anyOf" | "oneOf" | "not" | "title" | "description",
                    _,
                ) => continue,
                _ => vec![&Value::Null],
            };
            for child in children {
                let child = self.expand(child, depth);
                accepted.count = accepted.count.max(child.accepted.count);
                accepted.size = accepted.size.max(child.accepted.size);
                rejected = rejected.or(child.rejected);
                size += 1;
            }
        }
        accepted.size = accepted.size.saturating_add(size);
        Expansion { accepted, rejected: Union { count: rejected.count.max(1), ..rejected } }
    }

    /// Expands a keyword that applies other schemas to the same value. Returns `None` for any other keyword.
    fn combinator(&mut self, schema: &'a Value, keyword: &str, value: &'a Value, depth: usize) -> Option<Expansion> {
        let target = self.graph.target(schema);
        let mut expand = |inner| self.expand(inner, depth);
        match keyword {
            "$ref" => target.map(expand),
            "not" => Some(expand(value).negate()),
            "allOf" => value.as_array()?.iter().map(expand).reduce(Expansion::and),
            "anyOf" | "oneOf" => value.as_array()?.iter().map(expand).reduce(Expansion::or),
            "if" => {
                let condition = expand(value);
                let [then, otherwise] = ["then", "else"].map(|it| schema.get(it).map_or(Expansion::LEAF, &mut expand));
                Some(condition.and(then).or(condition.negate().and(otherwise)))
            }
            "dependencies" | "dependentSchemas" | "dependentRequired" => {
                value.as_object()?.values().map(|inner| expand(inner).or(Expansion::LEAF)).reduce(Expansion::and)
            }
            _ => None,
        }
    }
}
