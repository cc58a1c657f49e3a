//! Proves keyword by keyword that one schema accepts every value that another accepts.
//!
//! The proof follows recursion and never multiplies alternatives out, so it handles the usual edits of any schema in little time.
//! It is incomplete: `false` means only that no proof was found.

use std::collections::BTreeSet;

use referencing::Draft;
use serde_json::{Map, Value};

use crate::json::patterns::Patterns;
use crate::json::shape::SchemaGraph;
use crate::json::steps::Steps;

const STEPS_MAX: u64 = 2_000_000;
/// Bounds the stack.
const DEPTH_MAX: usize = 200;

static ANY: Value = Value::Bool(true);

/// Returns whether `reader` provably accepts every value that `writer` accepts. `patterns` are the reader's name patterns.
pub(super) fn covers(reader: &SchemaGraph<'_>, writer: &SchemaGraph<'_>, patterns: &Patterns) -> bool {
    if reader.draft != writer.draft || reader.mixes_drafts || writer.mixes_drafts {
        return false;
    }
    let steps = Steps::new(STEPS_MAX, 1, 0);
    let mut proof =
        Proof { graphs: [reader, writer], patterns, assumed: BTreeSet::new(), trail: Vec::new(), steps, depth: 0 };
    proof.covers(reader.root, writer.root) && !proof.steps.are_used_up()
}

type Pair = (*const Value, *const Value);

struct Proof<'a> {
    graphs: [&'a SchemaGraph<'a>; 2],
    patterns: &'a Patterns,
    /// Pairs that are proven or being proven. Assuming the latter is sound, because a schema can refer back to itself only for a
    /// smaller value.
    assumed: BTreeSet<Pair>,
    /// `assumed` in insertion order, so that a failed proof can withdraw everything that relied on it.
    trail: Vec<Pair>,
    steps: Steps<'a>,
    depth: usize,
}

impl<'a> Proof<'a> {
    fn covers(&mut self, reader: &'a Value, writer: &'a Value) -> bool {
        if *reader == true || *writer == false {
            return true;
        }
        if self.depth == DEPTH_MAX || !self.steps.take(4) {
            return false;
        }
        let pair = (std::ptr::from_ref(reader), std::ptr::from_ref(writer));
        if !self.assumed.insert(pair) {
            return true;
        }
        let checkpoint = self.trail.len();
        self.trail.push(pair);

        self.depth += 1;
        let is_proven = self.prove(reader, writer);
        self.depth -= 1;
        if !is_proven {
            for pair in self.trail.drain(checkpoint..) {
                self.assumed.remove(&pair);
            }
        }
        is_proven
    }

    fn prove(&mut self, reader: &'a Value, writer: &'a Value) -> bool {
        if self.is_alias(writer) {
            return self.target(writer).is_some_and(|target| self.covers(reader, target));
        }
        if self.is_alias(reader) {
            return self.target(reader).is_some_and(|target| self.covers(target, writer));
        }
        let implies_all = |proof: &mut Self, keywords: &'a Map<String, Value>| {
            keywords.iter().all(|(keyword, value)| proof.implies(writer, reader, keyword, value))
        };
        if reader.as_object().is_some_and(|keywords| implies_all(self, keywords)) {
            return true;
        }
        let mut conjuncts = list(writer, "allOf").iter().chain(self.target(writer));
        conjuncts.any(|conjunct| self.covers(reader, conjunct))
            || ["anyOf", "oneOf"]
                .into_iter()
                .map(|keyword| list(writer, keyword))
                .any(|branches| !branches.is_empty() && branches.iter().all(|branch| self.covers(reader, branch)))
    }

    /// Returns whether a schema means the same as the target of its `$ref`.
    fn is_alias(&self, schema: &Value) -> bool {
        let Some(keywords) = schema.as_object().filter(|keywords| keywords.contains_key("$ref")) else { return false };
        // Up to draft 7, keywords beside `$ref` are ignored.
        self.graphs[0].draft <= Draft::Draft7
            || self.steps.take(keywords.len() as u64)
                && keywords.keys().all(|keyword| keyword == "$ref" || !self.is_assertion(keyword))
    }

    fn is_assertion(&self, keyword: &str) -> bool {
        !matches!(keyword, "$schema" | "$id" | "id" | "$anchor" | "$defs" | "definitions")
            && (Draft::Draft202012.is_known_keyword(keyword) || self.graphs[0].draft.is_known_keyword(keyword))
    }

    fn target(&self, schema: &Value) -> Option<&'a Value> {
        self.graphs.iter().find_map(|graph| graph.target(schema))
    }

    fn is_equivalent(&mut self, one: &'a Value, other: &'a Value) -> bool {
        self.covers(one, other) && self.covers(other, one)
    }

    /// Returns whether every value of `writer` satisfies one keyword of `reader`.
    fn implies(&mut self, writer: &'a Value, reader: &'a Value, keyword: &str, value: &'a Value) -> bool {
        let written = writer.get(keyword);
        if !self.steps.take(1 + width(value) + written.map_or(0, width)) {
            return false;
        }
        let inner = |keyword| writer.get(keyword).unwrap_or(&ANY);
        let is_same = |keyword| reader.get(keyword) == writer.get(keyword);
        match keyword {
            _ if !self.is_assertion(keyword) => true,
            "$ref" => self.target(reader).is_some_and(|target| self.covers(target, writer)),
            "allOf" => list(reader, keyword).iter().all(|part| self.covers(part, writer)),
            "anyOf" => {
                let mut is_covered = |case| list(reader, keyword).iter().any(|branch| self.covers(branch, case));
                written.is_some() && list(writer, keyword).iter().all(&mut is_covered) || is_covered(writer)
            }
            "oneOf" => self.implies_one_of(writer, list(reader, keyword)),
            "not" => written.is_some_and(|written| self.covers(written, value)),
            "if" => written.is_some_and(|written| self.is_equivalent(value, written)),
            "then" | "else" | "propertyNames" => self.covers(value, inner(keyword)),
            "properties" | "additionalProperties" | "patternProperties" => {
                self.implies_members(writer, reader, keyword, value)
            }
            "items" | "prefixItems" | "additionalItems" => {
                // These keywords divide an array between them by position.
                let layout = |schema: &Value| {
                    ["prefixItems", "items"].map(|keyword| schema.get(keyword).and_then(Value::as_array).map(Vec::len))
                };
                layout(reader) == layout(writer)
                    && match value.as_array() {
                        Some(items) => {
                            items.iter().zip(list(writer, keyword)).all(|(one, other)| self.covers(one, other))
                        }
                        None => self.covers(value, inner(keyword)),
                    }
            }
            "contains" => {
                is_same("minContains")
                    && is_same("maxContains")
                    && written.is_some_and(|written| self.is_equivalent(value, written))
            }
            "dependencies" | "dependentSchemas" => members(reader, keyword).all(|(name, dependency)| {
                written.and_then(|written| written.get(name)).is_some_and(|other| {
                    if dependency.is_array() || other.is_array() {
                        dependency == other
                    } else {
                        self.covers(dependency, other)
                    }
                })
            }),
            // Their meaning depends on every other keyword that applies to the value.
            "unevaluatedItems" | "unevaluatedProperties" => false,
            "type" => written.is_some_and(|written| types(written) & !types(value) == 0),
            "required" => self.is_subset(list(reader, keyword), list(writer, keyword)),
            "enum" => written.is_some() && self.is_subset(list(writer, keyword), list(reader, keyword)),
            _ => written.is_some_and(|written| written == value || is_looser(keyword, value, written)),
        }
    }

    fn implies_members(&mut self, writer: &'a Value, reader: &'a Value, keyword: &str, value: &'a Value) -> bool {
        let patterns = |schema| members(schema, "patternProperties");
        if !patterns(reader).map(|(text, _)| text).eq(patterns(writer).map(|(text, _)| text)) {
            return false;
        }
        match keyword {
            "patternProperties" => {
                patterns(reader).zip(patterns(writer)).all(|((_, one), (_, other))| self.covers(one, other))
            }
            "properties" => members(reader, keyword).all(|(name, _)| self.covers_member(reader, writer, name)),
            _ => {
                self.covers(value, writer.get(keyword).unwrap_or(&ANY))
                    && members(writer, "properties").all(|(name, _)| self.covers_member(reader, writer, name))
            }
        }
    }

    /// Compares the schemas of one member in two objects that have the same name patterns, ignoring those patterns.
    fn covers_member(&mut self, reader: &'a Value, writer: &'a Value, name: &str) -> bool {
        let mut matches_pattern = false;
        for (text, _) in members(reader, "patternProperties") {
            let Some(pattern) = self.patterns.get(text) else { return false };
            matches_pattern |= pattern.is_match(name, &self.steps);
        }
        let of = |schema: &'a Value| {
            let additional = schema.get("additionalProperties").filter(|_| !matches_pattern);
            property(schema, name).or(additional).unwrap_or(&ANY)
        };
        self.steps.take(1) && self.covers(of(reader), of(writer))
    }

    /// Returns whether every value of `writer` matches exactly one of `branches`.
    fn implies_one_of(&mut self, writer: &'a Value, branches: &'a [Value]) -> bool {
        let written = match list(writer, "oneOf") {
            [] => std::slice::from_ref(writer),
            written => written,
        };
        written.iter().enumerate().all(|(index, case)| {
            let mut candidates = (index..branches.len()).chain(0..index.min(branches.len()));
            let Some(matching) = candidates.find(|it| self.covers(&branches[*it], case)) else { return false };
            branches.iter().enumerate().filter(|(other, _)| *other != matching).all(|(other, branch)| {
                // A value of this case matches no other case of the writer, and so no branch within such a case.
                self.is_disjoint(branch, case)
                    || other != index && written.get(other).is_some_and(|excluded| self.covers(excluded, branch))
            })
        })
    }

    /// Returns whether two schemas differ in their types, or in the constant of a property that `writer` requires.
    fn is_disjoint(&self, reader: &'a Value, writer: &'a Value) -> bool {
        let reader = self.resolve(reader);
        let writer = self.resolve(writer);
        if self.possible_types(reader) & self.possible_types(writer) == 0 {
            return true;
        }
        let tag = |schema: &'a Value, name: &str| {
            let schema = self.resolve(property(schema, name)?);
            let constant = schema.get("const").filter(|_| self.graphs[0].draft != Draft::Draft4);
            constant.or(list(schema, "enum").first().filter(|_| list(schema, "enum").len() == 1))?.as_str()
        };
        let required = list(writer, "required");
        self.steps.take(1 + required.len() as u64)
            && writer.get("type").is_some_and(|kind| kind == "object")
            && required
                .iter()
                .filter_map(Value::as_str)
                .any(|name| tag(reader, name).zip(tag(writer, name)).is_some_and(|(one, other)| one != other))
    }

    /// Returns the types that a schema's values can have, as in [`types`].
    fn possible_types(&self, schema: &'a Value) -> u8 {
        if !self.steps.take(1) {
            return u8::MAX;
        }
        let schema = self.resolve(schema);
        let unions = ["anyOf", "oneOf"].into_iter().filter_map(|keyword| {
            list(schema, keyword).iter().map(|branch| self.possible_types(branch)).reduce(|all, one| all | one)
        });
        let conjuncts = list(schema, "allOf").iter().chain(self.target(schema)).map(|it| self.possible_types(it));
        unions.chain(conjuncts).fold(schema.get("type").map_or(u8::MAX, types), |all, one| all & one)
    }

    fn resolve(&self, mut schema: &'a Value) -> &'a Value {
        while self.is_alias(schema) {
            schema = self.target(schema).unwrap_or(&ANY);
        }
        schema
    }

    fn is_subset(&self, part: &[Value], whole: &[Value]) -> bool {
        if part == whole {
            return true;
        }
        let whole: BTreeSet<String> = whole.iter().map(Value::to_string).collect();
        self.steps.take(whole.iter().map(|value| 4 + value.len() as u64 / 8).sum())
            && part.iter().all(|value| whole.contains(&value.to_string()))
    }
}

fn list<'a>(schema: &'a Value, keyword: &str) -> &'a [Value] {
    schema.get(keyword).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn members<'a>(schema: &'a Value, keyword: &str) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    schema.get(keyword).and_then(Value::as_object).into_iter().flatten()
}

fn property<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    schema.get("properties")?.get(name)
}

fn width(value: &Value) -> u64 {
    value.as_array().map_or(0, Vec::len) as u64
}

/// Returns the value of a `type` keyword as a set of bits, in which numbers include integers.
fn types(value: &Value) -> u8 {
    match value.as_str() {
        Some("integer") => 0b1,
        Some("number") => 0b11,
        Some("null") => 1 << 2,
        Some("boolean") => 1 << 3,
        Some("string") => 1 << 4,
        Some("array") => 1 << 5,
        Some(_) => 1 << 6,
        None => value.as_array().into_iter().flatten().map(types).fold(0, |all, one| all | one),
    }
}

/// Returns whether the reader's value of a numeric limit allows more than the writer's.
fn is_looser(keyword: &str, reader: &Value, writer: &Value) -> bool {
    // Rounding is monotonic, so a strict inequality between the floats also holds between the exact numbers.
    let Some((reader, writer)) = reader.as_f64().zip(writer.as_f64()) else { return false };
    match keyword {
        "minimum" | "exclusiveMinimum" | "minLength" | "minItems" | "minProperties" => reader < writer,
        "maximum" | "exclusiveMaximum" | "maxLength" | "maxItems" | "maxProperties" => reader > writer,
        _ => false,
    }
}
