//! Tests of conversion between JSON and Thrift, IDL loading and `weft thrift sniff`.

use serde_json::json;

use super::*;

const SHARED: &str = "enum Size { SMALL, LARGE = 5, HUGE }\ntypedef i64 Cents\nexception Gone { 1: string why }\n";
const CART: &str = r#"
include "shared.thrift"

struct Item {
  1: required string name;
  2: shared.Size size = shared.Size.SMALL;
  3: list<Item> parts;
  4: map<i32, binary> notes;
  5: set<shared.Cents> prices;
  6: uuid id;
  7: double weight;
  8: map<list<bool>, i8> odd;
}

service Base { void ping() }

service Cart extends Base {
  Item get(1: string user, 2: Item like) throws (1: shared.Gone gone),
  oneway void note(1: i16 number)
}
"#;

fn idl() -> Idl {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("shared.thrift"), SHARED).expect("written");
    std::fs::write(directory.path().join("cart.thrift"), CART).expect("written");
    Idl::read(&directory.path().join("cart.thrift")).expect("two good files")
}

#[test]
fn json_round_trips_through_thrift() {
    let idl = idl();
    let method = idl.method("Cart", "get").expect("it is defined");
    let item = json!({
        "name": "tea", "size": "HUGE", "parts": [{"name": "leaf", "size": "SMALL"}],
        "notes": {"7": "AAE="}, "prices": [9_000_000_000_i64], "id": "00112233-4455-6677-8899-aabbccddeeff",
        "weight": 0.5, "odd": [[[true, false], -1]],
    });
    let text = json!({"user": "u1", "like": item}).to_string();
    let tree = arguments(&idl, &method, &[text]).expect("good arguments");
    let Tree::Struct(fields) = &tree else { panic!("{tree:?}") };
    assert_eq!(fields[0], (1, Tree::Bytes("u1".into())));
    let reply = |id, value: &Tree| {
        let head = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Reply, name: "get", seqid: 1 };
        decode_reply(&idl, &method, &head.join(&Tree::Struct(vec![(id, value.clone())]).write(head.protocol)).into())
    };
    assert_eq!(reply(0, &fields[1].1).expect("a result"), item);
    let gone = reply(1, &Tree::Struct(vec![(1, Tree::Bytes("eaten".into()))])).expect_err("thrown");
    assert_eq!(gone.message, "get threw gone: {\"why\":\"eaten\"}");
    assert!(idl.method("Cart", "ping").is_ok() && idl.method("Cart", "note").expect("there").function.oneway);
}

#[test]
fn argument_errors_include_path() {
    let idl = idl();
    let method = idl.method("Cart", "get").expect("it is defined");
    for (json, wanted) in [
        ("[]", "--json: expected an object, found []"),
        ("{\"usr\": 1}", "--json: unknown field \"usr\"; get accepts user, like"),
        ("{\"user\": 1}", "--json.user: expected a string, found 1"),
        ("{\"like\": {}}", "--json.like: missing field \"name\", which Item requires"),
        ("{\"like\": {\"name\": \"n\", \"size\": \"BIG\"}}", "--json.like.size: expected one of SMALL, LARGE, HUGE"),
        ("{\"like\": {\"name\": \"n\", \"parts\": [3]}}", "--json.like.parts[0]: expected an object, found 3"),
        ("{\"like\": {\"name\": \"n\", \"notes\": {\"x\": \"\"}}}", "expected a 32-bit integer"),
        ("{\"like\": {\"name\": \"n\", \"id\": \"1-2\"}}", "expected a UUID"),
        ("{", "--json is not JSON"),
    ] {
        let failure = arguments(&idl, &method, &[json.to_owned()]).expect_err(json);
        assert!(failure.message.contains(wanted), "{json}: {}", failure.message);
    }
    let unknown = idl.method("Cart", "put").err().expect("no such method");
    assert_eq!(unknown, "service \"Cart\" has no method \"put\"; it has get, note, ping");
    assert!(idl.method("Shop", "get").err().expect("no such service").contains("it has Base, Cart"));
}

#[test]
fn struct_description_validates_events() {
    let description = idl().describe("Item").expect("it is defined").to_string();
    let schema = weft_schemas::Schema::thrift(description.as_bytes(), "Item").expect("a valid schema");
    let item = json!({
        "name": "tea", "size": 5, "parts": [{"name": "leaf"}], "notes": {"7": "AAE="}, "prices": [9],
        "id": "00112233-4455-6677-8899-aabbccddeeff", "weight": 0.5,
    });
    assert_eq!(schema.check("application/json", item.to_string().as_bytes()), Ok(()));
    let tree = Tree::Struct(vec![(1, Tree::Bytes("tea".into())), (2, Tree::I32(5))]);
    assert_eq!(schema.check("", &tree.write(Protocol::Compact)), Ok(()));
    let refused = schema.check("application/json", br#"{"parts": [{"name": 1}]}"#).expect_err("no text").to_string();
    assert_eq!(refused, "parts[0].name: it is not a valid string");
    let unknown = idl().describe("Gone").expect_err("it is in another file");
    assert!(unknown.contains("has no struct \"Gone\"; it has Item"), "{unknown}");
}

fn read(text: &[u8]) -> Result<Idl, String> {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("old.thrift"), text).expect("written");
    Idl::read(&directory.path().join("old.thrift"))
}

#[test]
fn reads_files_written_for_older_thrift_versions() {
    let idl = read(b"typedef string uuid\nservice Old { void put(uuid id, i16 count) }").expect("valid IDL");
    let method = idl.method("Old", "put").expect("it is defined");
    let tree = arguments(&idl, &method, &[json!({"id": "a", "count": 2}).to_string()]).expect("valid arguments");
    assert_eq!(tree, Tree::Struct(vec![(-1, Tree::Bytes("a".into())), (-2, Tree::I16(2))]));
}

#[test]
fn rejects_invalid_files() {
    let error = read(b"// Latin-1: \xe4\nstruct Item {}").err().expect("an encoding error");
    assert!(error.ends_with("old.thrift: the file is not valid UTF-8 in line 1; save it as UTF-8"), "{error}");
    let error = read(b"struct Item {\n  1 i32 id }").err().expect("a syntax error");
    assert!(error.ends_with("old.thrift:2:5: expected `:`, found `i32`"), "{error}");
    let idl = read(b"typedef list<Tree> Tree struct Item { 1: Tree tree }").expect("valid syntax");
    assert!(idl.describe("Item").expect_err("endless nesting").contains("recursive typedef"));
}

#[test]
fn sniff_decodes_messages_and_rejects_other_input() {
    let head = MessageHeader { protocol: Protocol::Compact, kind: MessageType::Call, name: "get", seqid: 7 };
    let body = Tree::Struct(vec![(1, Tree::Bytes("u1".into())), (2, Tree::I32(5))]).write(head.protocol);
    let call = Envelope::Framed.wrap(head.join(&body));
    let (found, truncated_bytes) =
        sniff::messages([call.clone(), call[..9].to_vec()].concat().into()).expect("a message, and a part");
    let lines: Vec<String> = found.iter().map(sniff::SniffedMessage::sentence).collect();
    assert_eq!(lines, ["framed, compact: call get, seqid 7, fields {\"1\":\"u1\",\"2\":5}"]);
    assert_eq!((&found[0].json()["fields"]["2"], truncated_bytes), (&serde_json::json!(5), 9));
    for (bytes, wanted) in [
        (&b"\x16\x03\x01\x02\x00\x01"[..], "is TLS-encrypted"),
        (b"\xde\xad\xbe\xef\xca\xfe", "is not Thrift"),
        (&call[..9], "truncated message"),
    ] {
        let failure = sniff::messages(bytes.to_vec().into()).err().expect("nothing is found");
        assert!(failure.message.contains(wanted), "{}", failure.message);
    }
}

#[test]
fn a_missing_include_is_an_error_only_if_it_is_used() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("cart.thrift");
    std::fs::write(&file, CART).expect("written");
    let idl = Idl::read(&file).expect("the compiler only warns");
    let method = idl.method("Cart", "get").expect("it is defined");
    parse_arguments(&idl, &method, r#"{"user": "u1"}"#, "--data").expect("no included type is used");
    let failure = parse_arguments(&idl, &method, r#"{"like": {"name": "tea", "size": 5}}"#, "--data");
    let message = failure.expect_err("Size is in the missing file").message;
    assert!(message.contains("shared.thrift does not exist"), "{message}");
}
