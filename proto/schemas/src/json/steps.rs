//! Wraps event data so that each access by the validator costs steps, and the data appears empty once they are used up.
//!
//! `jsonschema` has no limit of its own. With a schema that recurses in several ways, a small event could take hours.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;

use jsonschema::JsonType;
use jsonschema::json::{self, Json, NodeIdentity, SerdeJson};
use serde_json::{Map, Value};

use super::patterns::{MatchScratch, Patterns};

/// The step budget of one validation.
pub(super) struct Steps<'a> {
    granted: u64,
    left: Cell<u64>,
    /// The cost of each nested value, which covers the subschemas that can apply to it without reading it.
    value: u64,
    /// The cost of each collected error.
    error: u64,
    /// The patterns that the validator may match against each member name.
    name_patterns: Option<&'a Patterns>,
    /// Whether the validator may parse a string as a regular expression.
    parses_regexes: bool,
    pub(super) scratch: RefCell<MatchScratch>,
}

impl<'a> Steps<'a> {
    pub(super) fn new(steps: u64, value: u64, error: u64) -> Steps<'a> {
        Steps {
            granted: steps,
            left: Cell::new(steps),
            value,
            error,
            name_patterns: None,
            parses_regexes: false,
            scratch: RefCell::default(),
        }
    }

    pub(super) fn matching_names(self, patterns: &'a Patterns) -> Steps<'a> {
        Steps { name_patterns: Some(patterns), ..self }
    }

    pub(super) fn parsing_regexes(self, parses_regexes: bool) -> Steps<'a> {
        Steps { parses_regexes, ..self }
    }

    /// Deducts the steps taken so far. Returns `None` if they have exhausted `allowance`.
    pub(super) fn deduct_from(&self, allowance: &mut u64) -> Option<()> {
        *allowance -= self.granted - self.left.get();
        (*allowance > 0).then_some(())
    }

    /// Charges for a member. The validator's own matching of its name cannot be interrupted, so it is rehearsed here.
    fn take_member(&self, name: &str) -> bool {
        for pattern in self.name_patterns.into_iter().flat_map(Patterns::values) {
            pattern.is_match(name, self);
            if self.are_used_up() {
                return false;
            }
        }
        self.take(self.value + name.len() as u64 / 8)
    }

    /// Returns whether the budget is exhausted. If so, the validator's result is meaningless.
    pub(super) fn are_used_up(&self) -> bool {
        self.left.get() == 0
    }

    /// Deducts steps. Returns `false` if the budget is exhausted.
    pub(super) fn take(&self, steps: u64) -> bool {
        self.left.set(self.left.get().saturating_sub(steps));
        !self.are_used_up()
    }
}

/// The representation of data as [`Node`]s.
pub(super) struct Counted;

/// A value in an event, with the step budget of its validation.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    value: &'a Value,
    steps: &'a Steps<'a>,
}

impl<'a> Node<'a> {
    pub(super) fn new(value: &'a Value, steps: &'a Steps<'a>) -> Node<'a> {
        Node { value, steps }
    }

    /// Returns the value if it is a string. The caller charges for reading it.
    pub(super) fn text(&self) -> Option<&'a str> {
        self.charge(1)?.as_str()
    }

    pub(super) fn steps(&self) -> &'a Steps<'a> {
        self.steps
    }

    /// Charges `steps`, and returns the value unless the budget is exhausted.
    fn charge(&self, steps: u64) -> Option<&'a Value> {
        self.steps.take(steps).then_some(self.value)
    }
}

impl Json for Counted {
    type Node<'a> = Node<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    const KEYS_PER_LOOKUP: usize = SerdeJson::KEYS_PER_LOOKUP;
    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    /// Member names go through [`Members::try_for_each_name_node`] instead, which charges the event's budget.
    fn with_string_node<T>((): &mut (), string: &str, f: impl FnOnce(Node<'_>) -> T) -> T {
        f(Node { value: &Value::String(string.to_owned()), steps: &Steps::new(super::STEPS_MIN, 1, 0) })
    }
}

impl<'a> json::Node<'a, Counted> for Node<'a> {
    type Object = Members<'a>;
    type Array = Items<'a>;
    type Number = &'a serde_json::Number;

    fn as_object(&self) -> Option<Members<'a>> {
        Some(Members { members: self.charge(1)?.as_object()?, steps: self.steps })
    }

    fn as_array(&self) -> Option<Items<'a>> {
        Some(Items { items: self.charge(1)?.as_array()?, steps: self.steps })
    }

    /// Patterns and formats read the whole text.
    fn as_string(&self) -> Option<Cow<'a, str>> {
        let text = self.value.as_str()?;
        let parsing = if self.steps.parses_regexes { regex_parsing_steps(text) } else { 0 };
        self.charge(1 + text.len() as u64 / 8 + parsing).map(|_| Cow::Borrowed(text))
    }

    fn as_number(&self) -> Option<&'a serde_json::Number> {
        self.charge(1)?.as_number()
    }

    fn as_boolean(&self) -> Option<bool> {
        self.charge(1)?.as_bool()
    }

    fn is_null(&self) -> bool {
        self.charge(1).is_some_and(Value::is_null)
    }

    fn is_string(&self) -> bool {
        self.charge(1).is_some_and(Value::is_string)
    }

    fn json_type(&self) -> JsonType {
        self.steps.take(1);
        JsonType::from(self.value)
    }

    fn string_length(&self) -> Option<u64> {
        self.as_string().map(|text| text.chars().count() as u64)
    }

    fn string_length_within(&self, min: u64, max: u64) -> Option<bool> {
        json::Node::string_length_within(&self.charge(1)?, min, max)
    }

    fn equals_value(&self, expected: &Value) -> bool {
        self.charge(1).is_some_and(|value| json::cmp::equal(value, expected))
    }

    fn to_value(&self) -> Cow<'a, Value> {
        self.steps.take(self.steps.error);
        Cow::Borrowed(self.value)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        json::Node::identity(&self.value)
    }
}

/// The members of an object.
pub(super) struct Members<'a> {
    members: &'a Map<String, Value>,
    steps: &'a Steps<'a>,
}

impl<'a> json::Object<'a, Counted> for Members<'a> {
    type Node = Node<'a>;
    type MemberName = &'a str;
    type MembersIter = MembersIter<'a>;

    fn len(&self) -> usize {
        self.members.len()
    }

    fn get(&self, key: &String) -> Option<Node<'a>> {
        if !self.steps.take(1) {
            return None;
        }
        let value = json::Object::get(&self.members, key)?;
        self.steps.take(self.steps.value).then_some(Node { value, steps: self.steps })
    }

    fn members(&self) -> MembersIter<'a> {
        MembersIter { members: self.members.iter(), steps: self.steps }
    }

    fn try_for_each_name_node<B>(&self, (): &mut (), mut f: impl FnMut(Node<'_>) -> ControlFlow<B>) -> ControlFlow<B> {
        for name in self.members.keys() {
            if !self.steps.take(self.steps.value) {
                break;
            }
            f(Node { value: &Value::String(name.clone()), steps: self.steps })?;
        }
        ControlFlow::Continue(())
    }
}

pub(super) struct MembersIter<'a> {
    members: serde_json::map::Iter<'a>,
    steps: &'a Steps<'a>,
}

impl<'a> Iterator for MembersIter<'a> {
    type Item = (&'a str, Node<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = self.members.next()?;
        self.steps.take_member(name).then_some((name, Node { value, steps: self.steps }))
    }
}

/// The items of an array.
pub(super) struct Items<'a> {
    items: &'a [Value],
    steps: &'a Steps<'a>,
}

impl<'a> json::Array<'a, Counted> for Items<'a> {
    type Node = Node<'a>;
    type ElementsIter = ItemsIter<'a>;

    fn len(&self) -> usize {
        self.items.len()
    }

    fn elements(&self) -> ItemsIter<'a> {
        ItemsIter { items: self.items.iter(), steps: self.steps }
    }

    /// The uniqueness check reads every item completely.
    fn is_unique(&self) -> bool {
        self.steps.take(self.items.iter().map(size).sum()) && json::unique::is_unique(self.items)
    }
}

pub(super) struct ItemsIter<'a> {
    items: std::slice::Iter<'a, Value>,
    steps: &'a Steps<'a>,
}

impl<'a> Iterator for ItemsIter<'a> {
    type Item = Node<'a>;

    fn next(&mut self) -> Option<Node<'a>> {
        let value = self.items.next()?;
        self.steps.take(self.steps.value).then_some(Node { value, steps: self.steps })
    }
}

/// Steps to check the format `regex`. The library compares each named group with every other group and reference.
fn regex_parsing_steps(text: &str) -> u64 {
    let count = |syntax: &str| text.matches(syntax).count() as u64;
    count("(?<") * (count("(") + count("\\k<")) / 2
}

/// Steps to read all of a value.
fn size(value: &Value) -> u64 {
    1 + match value {
        Value::String(text) => text.len() as u64 / 8,
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(members) => members.iter().map(|(name, value)| name.len() as u64 / 8 + size(value)).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}
