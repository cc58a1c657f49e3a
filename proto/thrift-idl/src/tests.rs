//! The parser against the grammar, against generated documents and against mutated input.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// Uses every production of the grammar. Apache Thrift 0.17 compiles it.
const SHOP: &str = r#"
# A shell comment.
include 'shared.thrift'
cpp_include "<vector>"
namespace * shop.v1
namespace py.twisted shop (note = "a \"quoted\" \\ word")
/***/ /** A doc comment with ä and * and /. */
typedef map cpp_type "Map" <string, list<set<byte>> cpp_type "List"> (a.b = "c"; flag) Index (flag);
const list<double> RATES = [1, -1.5; +.5 2e10, 3.0E-2, -0x1F]
const map<string, list<i32>> LIMITS = {"a": [], 'b': [1]};
enum Size { SMALL, LARGE = 0x10 (note); HUGE NONE = -2 NEXT } (flag)
struct Item xsd_all {
  1: required string name = "tea" // A trailing comment.
  2: optional Item & parent xsd_optional xsd_nillable xsd_attrs { 1: i32 rank } (cpp.ref);
  Size size = Size.SMALL,
  bool fresh = true
} (final = "true")
union Price { 1: i64 cents }
exception Gone {}
service Cart extends shared.Base {
  Item get(1: binary id, i16 version) throws (1: Gone gone) (idempotent),
  oneway void note();
  async void ping() throws ()
}
"#;

fn named(name: &str) -> Type {
    Type::Named(name.to_owned())
}

fn summary(fields: &[Field]) -> Vec<(i16, &str, Requiredness, Type)> {
    fields.iter().map(|field| (field.id, field.name.as_str(), field.requiredness, field.ty.clone())).collect()
}

#[test]
fn parses_every_production() {
    let document = parse(SHOP).expect("valid IDL");
    assert_eq!(document.includes, ["shared.thrift"]);
    let index = Type::Map(Type::String.into(), Type::List(Type::Set(Type::I8.into()).into()).into());
    assert_eq!(document.typedefs, [Typedef { name: "Index".into(), ty: index }]);
    let sizes: Vec<_> = document.enums[0].values.iter().map(|value| (value.name.as_str(), value.number)).collect();
    assert_eq!(sizes, [("SMALL", 0), ("LARGE", 16), ("HUGE", 17), ("NONE", -2), ("NEXT", -1)]);

    let structs: Vec<_> = document.structs.iter().map(|found| (found.name.as_str(), found.is_union)).collect();
    assert_eq!(structs, [("Item", false), ("Price", true), ("Gone", false)]);
    let item = [
        (1, "name", Requiredness::Required, Type::String),
        (2, "parent", Requiredness::Optional, named("Item")),
        (-1, "size", Requiredness::Default, named("Size")),
        (-2, "fresh", Requiredness::Default, Type::Bool),
    ];
    assert_eq!(summary(&document.structs[0].fields), item);

    let cart = &document.services[0];
    assert_eq!(cart.extends.as_deref(), Some("shared.Base"));
    let functions: Vec<_> = cart.functions.iter().map(|it| (it.name.as_str(), it.oneway, it.result.clone())).collect();
    assert_eq!(functions, [("get", false, named("Item")), ("note", true, Type::Void), ("ping", true, Type::Void)]);
    let arguments = [(1, "id", Requiredness::Default, Type::Binary), (-1, "version", Requiredness::Default, Type::I16)];
    assert_eq!(summary(&cart.functions[0].arguments), arguments);
    assert_eq!(summary(&cart.functions[0].throws), [(1, "gone", Requiredness::Default, named("Gone"))]);
}

#[test]
fn skips_carriage_returns() {
    let windows = SHOP.replace('\n', "\r\n");
    assert_eq!(parse(&windows).expect("valid IDL"), parse(SHOP).expect("valid IDL"));
}

#[test]
fn accepts_extensions_that_earlier_releases_accepted() {
    let source = "struct S { -3: uuid list; 0: a . b.\nC required; 4: list<map> cpp_type = '\\0\n'; i8 x };
                  include \"late.thrift\"; service T { async get() }";
    let document = parse(source).expect("valid IDL");
    let fields = [
        (-3, "list", Requiredness::Default, Type::Uuid),
        (-4, "required", Requiredness::Default, named("a.b.C")),
        (4, "cpp_type", Requiredness::Default, Type::List(named("map").into())),
        (-5, "x", Requiredness::Default, Type::I8),
    ];
    assert_eq!(summary(&document.structs[0].fields), fields);
    assert_eq!(document.includes, ["late.thrift"]);
    assert_eq!(document.services[0].functions[0].result, named("async"));
}

#[test]
fn accepts_oddities_that_the_compiler_accepts() {
    let source = "const list<double> L = [+, -, e-5, E+5] struct S { 0: i8 a, true: i8 b, false: i8 c, 40000: i8 d }";
    let document = parse(source).expect("valid IDL");
    assert_eq!(Vec::from_iter(document.structs[0].fields.iter().map(|field| field.id)), [-1, 1, -2, -25_536]);
}

#[test]
fn errors_have_line_and_column() {
    for (source, expected) in [
        ("strct S {}", "1:1: expected a definition such as `struct` or `service`, found `strct`"),
        ("struct S {\n  1 i32 a\n}", "2:5: expected `:`, found `i32`"),
        ("struct S {\n  1: i32\n}", "3:1: expected a field name, found `}`"),
        ("struct S { 1: i32 a", "1:20: expected a type, found the end of the file"),
        ("struct S { -32768: i32 a, i32 b }", "1:27: field ID does not fit in 16 bits"),
        ("typedef map<i32> M", "1:16: expected `,`, found `>`"),
        ("enum E { A = 'a' }", "1:14: expected an integer, found a string"),
        ("const i64 N = 9223372036854775808", "1:15: integer does not fit in 64 bits"),
        ("const i64 N = 0x", "1:15: expected digits in the number"),
        ("include \"a", "1:9: unterminated string"),
        ("include 'a\\d'", "1:9: unknown escape `\\d` in the string"),
        ("\n/*/", "2:1: unterminated comment"),
        ("/* ä */ ä", "1:9: unexpected character 'ä'"),
    ] {
        assert_eq!(parse(source).expect_err(source).to_string(), expected);
    }
}

#[test]
fn limits_nesting() {
    let lists = |depth| format!("typedef {}i32{} T", "list<".repeat(depth), ">".repeat(depth));
    assert!(parse(&lists(DEPTH_MAX)).is_ok());
    for source in [
        lists(DEPTH_MAX + 1),
        format!("const T N = {}", "[{".repeat(100_000)),
        format!("struct S {{ {}", "i32 a xsd_attrs {".repeat(100_000)),
    ] {
        assert_eq!(parse(&source).expect_err("too deep").message, "nesting exceeds the limit of 64 levels");
    }
}

/// Types with their text. A space in the text stands for any whitespace or comment.
fn types() -> impl Strategy<Value = (Type, String)> {
    let base = [(Type::Bool, "bool"), (Type::I8, "byte"), (Type::I64, "i64"), (Type::Binary, "binary")];
    let leaf = prop_oneof![
        proptest::sample::select(base.to_vec()).prop_map(|(ty, text)| (ty, text.to_owned())),
        "([a-z]{1,4}\\.)?[A-Z][a-z0-9_]{0,4}".prop_map(|name| (named(&name), name)),
    ];
    leaf.prop_recursive(4, 8, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|(ty, text)| (Type::List(ty.into()), format!("list<{text}>"))),
            inner.clone().prop_map(|(ty, text)| (Type::Set(ty.into()), format!("set < {text} > ( note )"))),
            (inner.clone(), inner).prop_map(|(key, value)| {
                (Type::Map(key.0.into(), value.0.into()), format!("map<{} , {}>", key.1, value.1))
            }),
        ]
    })
}

fn fields() -> impl Strategy<Value = (Field, String)> {
    let keywords =
        vec![(Requiredness::Required, "required"), (Requiredness::Optional, "optional"), (Requiredness::Default, "")];
    let endings = vec!["", ",", ";", "= 1", "= [ 'a' , { 1 : -.5 } ] ;", "( a = \"b\" ) ,"];
    let parts =
        (any::<i16>(), proptest::sample::select(keywords), types(), "[a-z_]{1,8}", proptest::sample::select(endings));
    parts.prop_map(|(id, (requiredness, keyword), (ty, type_text), name, ending)| {
        let text = format!("{id} : {keyword} {type_text} {name} {ending} ");
        (Field { id, name, requiredness, ty }, text)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn printed_fields_parse_to_themselves(fields in vec(fields(), 0..6), blank in "( |\t|\r\n|/\\*[a-z\"#]{0,3}\\*/|(#|//)[a-z'*]{0,3}\n){1,3}") {
        let (fields, text): (Vec<Field>, String) = fields.into_iter().unzip();
        let source = format!("struct S {{ {text} }} service T {{ void f ( {text} ) throws ( {text} ) }}");
        let document = parse(&source.replace(' ', &blank)).expect("valid IDL");
        prop_assert_eq!(&document.structs[0].fields, &fields);
        prop_assert_eq!(&document.services[0].functions[0].arguments, &fields);
        prop_assert_eq!(&document.services[0].functions[0].throws, &fields);
    }
}

#[test]
fn fuzz_thrift_idl() {
    weft_fuzz::run(&[SHOP.into()], |input| {
        let source = String::from_utf8_lossy(input);
        if let Err(error) = parse(&source) {
            let line = source.split('\n').nth(error.line - 1).expect("the error's line exists");
            assert!(error.column <= line.chars().count() + 1, "{error}");
        }
    });
}
