//! Converts CSV cells to the JSON types that a topic's JSON Schema requires.
//!
//! A cell stays a string wherever the schema allows one. The node validates the result.

use serde::de::IgnoredAny;
use serde_json::Value;
use weft_cluster_registry::registry::names::shown;

use crate::failure::Failure;

/// A set of JSON types, as bits.
type TypeSet = u8;

const STRING: TypeSet = 1;
const INTEGER: TypeSet = 1 << 1;
const FRACTION: TypeSet = 1 << 2;
const BOOLEAN: TypeSet = 1 << 3;
const NULL: TypeSet = 1 << 4;
const OBJECT: TypeSet = 1 << 5;
const ARRAY: TypeSet = 1 << 6;
const ANY: TypeSet = TypeSet::MAX;

const TYPE_NAMES: [(&str, TypeSet); 7] = [
    ("string", STRING),
    ("number", INTEGER | FRACTION),
    ("integer", INTEGER),
    ("boolean", BOOLEAN),
    ("object", OBJECT),
    ("array", ARRAY),
    ("null", NULL),
];

/// Subschemas that are visited for one column. References can form cycles.
const VISITS_MAX: usize = 256;

/// The character between the whole and the fractional part of a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecimalMark {
    /// Set by `--decimal-mark`. The other character then groups thousands.
    Explicit(char),
    /// A point. The default for comma-separated and tab-separated files.
    Point,
    /// A point or a comma. Spreadsheets use semicolons where the comma is the decimal mark.
    Either,
}

impl DecimalMark {
    pub(super) fn new(explicit: Option<char>, delimiter: u8) -> DecimalMark {
        let default = if delimiter == b';' { DecimalMark::Either } else { DecimalMark::Point };
        explicit.map_or(default, DecimalMark::Explicit)
    }

    /// Returns the decimal mark of `digits`, or `None` if it could also group thousands, as in `1,234`.
    fn within(self, digits: &str) -> Option<char> {
        let found = match (self, digits.rfind(['.', ','])) {
            (DecimalMark::Explicit(mark), _) => return Some(mark),
            (_, None) => return Some('.'),
            (_, Some(index)) => char::from(digits.as_bytes()[index]),
        };
        let is_usual = self == DecimalMark::Point && found == '.';
        (is_usual || ungroup(digits, found).is_none()).then_some(found)
    }
}

/// The JSON types that a column may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CellType {
    types: TypeSet,
    is_required: bool,
}

impl CellType {
    /// Returns the type of the property `name` of the objects that `schema` describes.
    pub(super) fn of_property(schema: Option<&Value>, name: &str) -> CellType {
        let Some(root) = schema else { return CellType { types: ANY, is_required: false } };
        let types = SchemaWalk { root, visits: 0 }.types(root, Some(name));
        let is_required = root["required"].as_array().is_some_and(|names| names.iter().any(|it| it == name));
        // A property that no value satisfies is the node's to report.
        CellType { types: if types == 0 { ANY } else { types }, is_required }
    }

    /// Returns a cell as JSON, or `None` if it is empty and its property is to be omitted.
    pub(super) fn convert(self, cell: &str, mark: DecimalMark) -> Result<Option<String>, Failure> {
        let allows = |types: TypeSet| self.types & types != 0;
        if allows(STRING) {
            return Ok(Some(Value::from(cell).to_string()));
        }
        let text = cell.trim();
        let is_one_of = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
        if allows(INTEGER | FRACTION)
            && let Some(number) = json_number(text, mark)?
            && (allows(FRACTION) || number.parse::<f64>().is_ok_and(|number| number.fract() == 0.0))
        {
            return Ok(Some(number));
        }
        let is_nested = (allows(OBJECT) && text.starts_with('{')) || (allows(ARRAY) && text.starts_with('['));
        let json = match text {
            _ if allows(NULL) && is_one_of(&["", "null"]) => "null",
            "" if !self.is_required => return Ok(None),
            _ if allows(BOOLEAN) && is_one_of(&["true", "yes", "1"]) => "true",
            _ if allows(BOOLEAN) && is_one_of(&["false", "no", "0"]) => "false",
            _ if is_nested && serde_json::from_str::<IgnoredAny>(text).is_ok() => text,
            _ => {
                let name = TYPE_NAMES.iter().find(|(_, types)| self.types & types == *types).map_or("", |it| it.0);
                return Err(Failure::invalid(format!("{} does not have the schema's type, {name}", shown(cell))));
            }
        };
        Ok(Some(json.to_owned()))
    }
}

/// Rewrites a number in JSON's syntax, keeping all its digits. Returns `None` if `text` is not a number.
fn json_number(text: &str, mark: DecimalMark) -> Result<Option<String>, Failure> {
    let (sign, unsigned) = match text.strip_prefix(['-', '\u{2212}']) {
        Some(unsigned) => ("-", unsigned),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let (digits, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
    let Some(mark) = mark.within(digits) else {
        return Err(Failure::invalid(format!(
            "{} is ambiguous; pass --decimal-mark . or --decimal-mark ,",
            shown(text)
        )));
    };
    let (whole, fraction) = digits.split_once(mark).unwrap_or((digits, ""));
    let whole = match whole.chars().find(|character| ".,'\u{2019} \u{a0}\u{202f}".contains(*character)) {
        Some(separator) => ungroup(whole, separator).unwrap_or_else(|| whole.to_owned()),
        None => whole.to_owned(),
    };
    if !(is_digits(&whole) && is_digits(fraction)) || (whole.is_empty() && fraction.is_empty()) {
        return Ok(None);
    }
    let whole = Some(whole.trim_start_matches('0')).filter(|whole| !whole.is_empty()).unwrap_or("0");
    let point = if fraction.is_empty() { "" } else { "." };
    let number = format!("{sign}{whole}{point}{fraction}{exponent}");
    Ok(serde_json::from_str::<IgnoredAny>(&number).is_ok().then_some(number))
}

/// Removes `separator` if it groups the digits in thousands.
fn ungroup(digits: &str, separator: char) -> Option<String> {
    let (first, rest) = digits.split_once(separator)?;
    let is_grouped = (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && is_digits(first)
        && rest.split(separator).all(|group| group.len() == 3 && is_digits(group));
    is_grouped.then(|| digits.replace(separator, ""))
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Follows local references, `allOf`, `anyOf` and `oneOf`. An unsupported construct allows any type.
struct SchemaWalk<'a> {
    root: &'a Value,
    visits: usize,
}

impl SchemaWalk<'_> {
    /// Returns the types that `schema` allows for its `property`, or for the value itself.
    fn types(&mut self, schema: &Value, property: Option<&str>) -> TypeSet {
        self.visits += 1;
        if self.visits > VISITS_MAX || !schema.is_object() {
            return ANY;
        }
        let mut types = match property {
            None => own_types(schema),
            Some(name) => match schema["properties"].get(name) {
                Some(declared) => self.types(declared, None),
                None if schema["patternProperties"].is_null() => self.types(&schema["additionalProperties"], None),
                None => ANY,
            },
        };
        let root = self.root;
        let referenced = schema["$ref"].as_str().and_then(|reference| root.pointer(reference.strip_prefix('#')?));
        for part in referenced.into_iter().chain(schema["allOf"].as_array().into_iter().flatten()) {
            types &= self.types(part, property);
        }
        for alternatives in ["anyOf", "oneOf"].iter().filter_map(|keyword| schema[keyword].as_array()) {
            types &= alternatives.iter().fold(0, |any, alternative| any | self.types(alternative, property));
        }
        types
    }
}

/// The types that the keywords `type`, `enum` and `const` allow.
fn own_types(schema: &Value) -> TypeSet {
    let named = |name: &Value| TYPE_NAMES.iter().find(|(known, _)| name == known).map_or(ANY, |(_, types)| *types);
    let of_value = |value: &Value| match value {
        Value::String(_) => STRING,
        Value::Number(_) => INTEGER | FRACTION,
        Value::Bool(_) => BOOLEAN,
        Value::Null => NULL,
        Value::Object(_) => OBJECT,
        Value::Array(_) => ARRAY,
    };
    let declared = match &schema["type"] {
        Value::Array(names) => names.iter().fold(0, |any, name| any | named(name)),
        name => named(name),
    };
    let listed = schema["enum"].as_array().map_or(ANY, |values| values.iter().fold(0, |any, it| any | of_value(it)));
    declared & listed & schema.get("const").map_or(ANY, of_value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn convert(property: &Value, cell: &str, mark: DecimalMark) -> String {
        let schema = json!({"properties": {"a": property}, "$defs": {"count": {"type": "integer"}}});
        match CellType::of_property(Some(&schema), "a").convert(cell, mark) {
            Ok(json) => json.unwrap_or_else(|| "omitted".into()),
            Err(failure) => failure.message,
        }
    }

    #[test]
    fn cells_get_the_type_of_their_property() {
        for (property, cell, expected) in [
            (json!({"type": ["string", "number"]}), "007", r#""007""#),
            (json!({}), "7", r#""7""#),
            (json!({"type": "number"}), "", "omitted"),
            (json!({"type": "number"}), "n/a", r#""n/a" does not have the schema's type, number"#),
            (json!({"type": "integer"}), "1.5", r#""1.5" does not have the schema's type, integer"#),
            (json!({"anyOf": [{"type": "number"}, {"type": "null"}]}), "", "null"),
            (json!({"$ref": "#/$defs/count"}), " 12 ", "12"),
            (json!({"$ref": "#/properties/a"}), "12", r#""12""#),
            (json!({"enum": [1, 2]}), "2", "2"),
            (json!({"type": "boolean"}), "TRUE", "true"),
            (json!({"type": "array"}), "[1, 2]", "[1, 2]"),
        ] {
            assert_eq!(convert(&property, cell, DecimalMark::Point), expected, "{property}");
        }
    }

    #[test]
    fn numbers_keep_their_digits_and_are_never_guessed() {
        use DecimalMark::{Either, Explicit, Point};
        let number = json!({"type": "number"});
        for (mark, cell, expected) in [
            (Point, "12345678901234567890.10", "12345678901234567890.10"),
            (Point, "+007", "7"),
            (Point, "-.5E3", "-0.5E3"),
            (Point, "1.234", "1.234"),
            (Point, "1,234.5", "1234.5"),
            (Either, "4,5", "4.5"),
            (Either, "0,125", "0.125"),
            (Either, "1.234,5", "1234.5"),
            (Either, "1\u{a0}234,5", "1234.5"),
            (Explicit(','), "1.234", "1234"),
            (Explicit(','), "1,234", "1.234"),
            (Explicit('.'), "1,234,567", "1234567"),
        ] {
            assert_eq!(convert(&number, cell, mark), expected, "{cell}");
        }
        for (mark, cell) in [(Point, "1,234"), (Either, "1,234"), (Either, "1.234")] {
            assert!(convert(&number, cell, mark).contains("--decimal-mark"), "{cell}");
        }
        for cell in ["1.2.3", "1 2", "e5", "1e", "NaN", "-", "1e5,2", "0x10"] {
            assert!(convert(&number, cell, Point).contains("does not have"), "{cell}");
        }
    }
}
