//! Tests of bulk input, in the forms in which people and programs save files.

use std::io::Write;
use std::os::fd::AsRawFd;

use serde_json::json;

use super::*;

const ORDER: &str = r#"{"id":"1","total":"12"}"#;

fn source(path: PathBuf, format: Format) -> Source {
    Source { path, format, encoding: None, defaults: Defaults::default(), from_row: 1, warns: false }
}

fn csv() -> Format {
    Format::Csv(CsvOptions::default())
}

fn drain(source: Source) -> (Vec<Row>, Option<InputError>) {
    let mut receiver = read(source);
    let mut rows = Vec::new();
    while let Some(chunk) = receiver.blocking_recv() {
        match chunk {
            Ok(chunk) => rows.extend(chunk),
            Err(error) => return (rows, Some(error)),
        }
    }
    (rows, None)
}

/// Reads a regular file. Returns its rows, or the error, which must come before any row.
fn read_file(bytes: impl AsRef<[u8]>, source: impl FnOnce(PathBuf) -> Source) -> Result<Vec<Row>, String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes.as_ref()).unwrap();
    match drain(source(file.path().to_owned())) {
        (rows, None) => Ok(rows),
        (rows, Some(error)) => {
            assert!(rows.is_empty() && error.row.is_none(), "rows precede {error:?}");
            Err(error.failure.message)
        }
    }
}

fn data(rows: Result<Vec<Row>, String>) -> Vec<String> {
    rows.unwrap().iter().map(|row| String::from_utf8(row.event.data.to_vec()).unwrap()).collect()
}

fn data_of(bytes: impl AsRef<[u8]>, format: Format) -> Vec<String> {
    data(read_file(bytes, |path| source(path, format)))
}

fn error_of(bytes: impl AsRef<[u8]>, format: Format) -> String {
    read_file(bytes, |path| source(path, format)).map(|rows| rows.len()).unwrap_err()
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

#[test]
fn csv_dialects_give_the_same_event() {
    for text in [
        "id,total\n1,12",
        "id;total\r\n1;12\r\n",
        "id\ttotal\r1\t12\r",
        "id|total\n1|12\n",
        "\u{feff}\"id\";\"total\"\n\"1\";\"12\"\n",
        "sep=;\nid;total\n1;12\n",
        "\"sep=:\"\r\nid:total\r\n1:12\r\n",
        "id, total\n1, 12\n",
        "\"id\", \"total\"\n\"1\", \"12\"\n",
        "id ,total \n1,12\n",
        "\n,\nid,total\n  \n1,12\n,\n,\n",
        "# Exported: 4 March, 2026\n#\n\n# By: till 3,\nid,total\n1,12\n",
        "# a, b, c\nid;total\n1;12\n",
        "id,total,,\n1,12,,\n",
        "id;total;\n1;12\n",
        "id,total\n1,12,\n",
    ] {
        assert_eq!(data_of(text, csv()), [ORDER], "{text:?}");
    }
}

#[test]
fn unusual_but_valid_csv_is_not_reinterpreted() {
    for (text, expected) in [
        ("#,name\n1,a\n", r##"{"#":"1","name":"a"}"##),
        ("# of items\n1\n", r##"{"# of items":"1"}"##),
        (",name\n0,a\n", r#"{"":"0","name":"a"}"#),
        ("col1,line2\n1,Main St\n", r#"{"col1":"1","line2":"Main St"}"#),
        ("note\na;b\n", r#"{"note":"a;b"}"#),
        ("z,a\n x;y ,\"1,\r\n\"\"2\"\n", r#"{"z":" x;y ","a":"1,\r\n\"2"}"#),
        ("id;total\n1;4,5\n", r#"{"id":"1","total":"4,5"}"#),
        ("id,\"a;b\"\n1,\"2;3\"\n", r#"{"id":"1","a;b":"2;3"}"#),
        ("id;\"total, net\"\n1;4,5\n", r#"{"id":"1","total, net":"4,5"}"#),
    ] {
        assert_eq!(data_of(text, csv()), [expected], "{text:?}");
    }
    assert!(data_of("", csv()).is_empty() && data_of("id,total\n", csv()).is_empty());
}

#[test]
fn csv_errors_name_their_cause_before_any_row() {
    let late_error = format!("a,b\r\n{}3\r\n", "1,2\r\n".repeat(1_000));
    for (bytes, cause) in [
        (&b"Orders,\n,\nid,total\n1,12\n"[..], "line 1 is not a header"),
        (b"Orders\nid;total\n1;12\n", "--skip-lines 1"),
        (b"Order,,Money,\nid,name,total,tax\n1,a,2,3\n", "its column has no name"),
        (b"id;total, net\n1;4,5\n", "--delimiter"),
        (b"17,tea\n18,milk\n", "add a header row"),
        (b"tea,17\nmilk,18\n", "field 2 of the header"),
        (b"ord-17,tea\nord-18,milk\n", "field 1 of the header"),
        (b"Ann,ann@example.com\nBob,bob@example.com\n", "field 2 of the header"),
        (b"tea,paid\nmilk,open\nrice,paid\n", "field 2 of the header"),
        (b"a,b,a\n1,2,3\n", "two columns are named `a`"),
        (b"a,b\n1,2\n3,\"4\n5,6\n", "row 2 (line 3): a quote is not closed"),
        (late_error.as_bytes(), "row 1001 (line 1002): 1 field, but the header has 2"),
        (b"id,name\n1,a\n2,caf\xe9\n", "--encoding"),
        (b"\xff\xfea\0\n\0\x00\xd8\n\0", "not valid UTF-16LE"),
        (b"PK\x03\x04\x14\0", "NUL character"),
        (b"a\0\n\x001\0\n\0", "NUL character"),
    ] {
        let error = error_of(bytes, csv());
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn csv_options_override_detection() {
    let with = |options: CsvOptions| Format::Csv(options);
    let semicolons = CsvOptions { delimiter: Some(b';'), ..CsvOptions::default() };
    assert_eq!(data_of("a;b,c\n1;4,5\n", with(semicolons)), [r#"{"a":"1","b,c":"4,5"}"#]);
    let years = CsvOptions { skip_lines: Some(0), ..CsvOptions::default() };
    assert_eq!(data_of("2025,2026\n1,2\n", with(years)), [r#"{"2025":"1","2026":"2"}"#]);
    let titled = CsvOptions { skip_lines: Some(2), ..CsvOptions::default() };
    assert_eq!(data_of("Orders, March\n\nid;total\n1;12\n", with(titled)), [ORDER]);
    let schema = json!({"properties": {"id": {"type": "string"}, "total": {"type": "number"}}});
    let typed = CsvOptions { schema: Some(schema), ..CsvOptions::default() };
    assert_eq!(data_of("id;total\n01;4,5\n", with(typed)), [r#"{"id":"01","total":4.5}"#]);

    let named = CsvOptions { key_column: Some("total".into()), id_column: Some("ID".into()), ..CsvOptions::default() };
    let rows = read_file("id, total\n1, 12\n", |path| source(path, with(named))).unwrap();
    assert_eq!((&rows[0].event.key[..], &*rows[0].event.id), (&b"12"[..], "1"));
}

#[test]
fn other_encodings_are_converted() {
    let expected = [r#"{"id":"1","name":"café"}"#];
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        assert_eq!(data_of(utf16("\u{feff}id\tname\r\n1\tcafé\r\n", unit), csv()), expected);
    }
    let unmarked = |path| Source { encoding: Some(encoding_rs::UTF_16LE), ..source(path, csv()) };
    assert_eq!(data(read_file(utf16("id,name\n1,café", u16::to_le_bytes), unmarked)), expected);
    let western = |path| Source { encoding: Some(encoding_rs::WINDOWS_1252), ..source(path, csv()) };
    assert_eq!(data(read_file(b"id,name\n1,caf\xe9\n", western)), expected);
    assert_eq!(data_of(utf16("\u{feff}{\"data\":\"é\"}\r\n", u16::to_le_bytes), Format::JsonLines), ["é"]);
    assert_eq!(data_of("\u{feff}a \r\n\n b", Format::Lines { key: None }), ["a ", " b"]);
}

#[test]
fn a_carriage_return_ends_lines_only_without_line_feeds() {
    let lines = |text| data_of(text, Format::Lines { key: None });
    assert_eq!(lines("a\r\rb\rc"), ["a", "b", "c"]);
    assert_eq!(lines("10%\r100%\ndone\r\n"), ["10%\r100%", "done"]);
}

#[test]
fn json_lines_become_events() {
    let defaults =
        Defaults { event_type: Some("t".into()), headers: vec![("a".into(), "1".into())], ..Defaults::default() };
    let parse = |line: &str| json_lines::parse(line, &defaults).unwrap();
    let event = parse(r#"{"key":"k","data":{"x":1},"headers":{"b":"2","c":3,"d":null}}"#);
    assert_eq!((&event.key[..], &event.data[..], event.r#type.as_str()), (&b"k"[..], &br#"{"x":1}"#[..], "t"));
    assert_eq!((event.headers.len(), &*event.headers["c"], &*event.datacontenttype), (3, "3", "application/json"));
    let event = parse(r#"{"key_base64":"AP8=","data":"plain","type":"u"}"#);
    assert_eq!((&event.key[..], &event.data[..], event.r#type.as_str()), (&[0, 255][..], &b"plain"[..], "u"));
    let event = parse(r#"{"key":7,"id":12345678901234567890123,"type":null,"data":1}"#);
    assert_eq!((&event.key[..], &*event.id, &*event.r#type), (&b"7"[..], "12345678901234567890123", "t"));
    for data in [r#"{"b":1.10,"a":1e400}"#, "12345678901234567890123", "[ 1,  2 ]", "null"] {
        assert_eq!(parse(&format!("{{\"key\":\"k\",\"data\": {data} }}")).data, data.as_bytes());
    }
}

#[test]
fn json_lines_errors_name_their_cause_before_any_row() {
    for (text, cause) in [
        (r#"{"level":"info","msg":"started"}"#, "--lines"),
        ("[\n{\"data\":1},\n{\"data\":2}\n]\n", "one JSON array"),
        (r#"[{"data":1}]"#, "one JSON array"),
        ("{\n  \"data\": 1\n}\n", "must be on one line"),
        ("{\"data\":1},\n", "remove the comma"),
        (r#"{"data":1,}"#, "remove the comma"),
        ("\u{feff}{\"data\":1}\n\u{feff}{\"data\":2}\n", "a byte order mark is inside"),
        (r#"{"data":NaN}"#, "no NaN"),
        ("{\"data\":1}\r{\"data\":2}\r", "carriage return"),
        ("{\"data\":1}\n\n[1]\n", "line 3: not an object"),
        (r#"{"data":"","kye":"k"}"#, "unknown field `kye`"),
        (r#"{"data":"","key":{}}"#, "`key` is not a string or a number"),
        (r#"{"data_base64":"*"}"#, "not base64"),
        (&format!("{{\"data\":1}}\n{{\"data\":1,\"id\":\"{}\"}}", "i".repeat(5_000)), "row 2: "),
    ] {
        let error = error_of(text, Format::JsonLines);
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn a_pipe_is_published_up_to_its_first_invalid_row() {
    for (text, format) in [("a,b\n1,2\n3,4\n5\n6,7\n", csv()), ("{\"data\":1}\n{\"data\":2}\n{\n", Format::JsonLines)] {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        drop(writer);
        let (rows, error) = drain(source(format!("/dev/fd/{}", reader.as_raw_fd()).into(), format));
        assert_eq!((rows.len(), error.unwrap().row), (2, Some(3)));
    }
}

#[test]
fn a_pipe_is_published_up_to_its_first_invalid_byte() {
    for (format, header) in [(csv(), "name\n"), (Format::Lines { key: None }, "")] {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&[header.as_bytes(), "tea\n".repeat(500).as_bytes(), b"caf\xe9\n"].concat()).unwrap();
        drop(writer);
        let (rows, error) = drain(source(format!("/dev/fd/{}", reader.as_raw_fd()).into(), format));
        let error = error.unwrap();
        assert_eq!((rows.len(), error.row), (500, Some(501)));
        assert!(error.failure.message.contains("501: the input is not valid UTF-8; save"), "{error:?}");
    }
}

#[test]
fn from_row_skips_earlier_rows_even_if_they_are_invalid() {
    let from = |from_row| read_file("a,b\n1\n,\n3,4\n", |path| Source { from_row, ..source(path, csv()) });
    assert_eq!(from(2).unwrap().iter().map(|row| row.number).collect::<Vec<_>>(), [3]);
    assert!(from(4).unwrap().is_empty());
    assert!(from(5).is_err_and(|error| error.contains("--from-row 5: the input has only 3 rows")));
}

#[test]
fn fuzz_csv_and_json_lines() {
    let json = br#"{"key": "a", "data": {"n": 1e400, "s": "\u00e9"}, "headers": {"x": "y"}, "type": "t"}"#.to_vec();
    let quoted = b"id,name\n1,\"a \"\"quoted\"\" one\"\n2,plain\r\n".to_vec();
    let annotated = b"sep=;\n# note\nid; name;;\n-1.234,5e3; x;;\n".to_vec();
    let schema = Some(json!({"properties": {"id": {"type": "number"}}}));
    let options = CsvOptions { schema, ..CsvOptions::default() };
    let source = source(PathBuf::new(), csv());
    weft_fuzz::run(&[json, quoted, annotated, utf16("\u{feff}id\n1\n", u16::to_le_bytes)], |input| {
        let _ = json_lines::parse(&String::from_utf8_lossy(input), &Defaults::default());
        let text = text_reader(input, None);
        let _ = csv_rows::scan(text, &options, &source, false, &mut |row| {
            serde_json::from_slice::<serde::de::IgnoredAny>(&row.event.data).expect("the data is JSON");
            Ok(())
        });
    });
}

#[test]
fn json_lines_accept_flags_and_raw_headers() {
    let parse = |line: &str| json_lines::parse(line, &Defaults::default());
    let headers = r#"[{"name":"a","value":"x"},{"name":"a","value":null},{"name":"b","value_base64":"/w=="}]"#;
    let event = parse(&format!(r#"{{"data":"","empty_key":true,"null_data":true,"raw_headers":{headers}}}"#)).unwrap();
    assert!(event.empty_key && event.null_data);
    let values: Vec<_> = event.raw_headers.iter().map(|header| header.value.as_deref()).collect();
    assert_eq!(values, [Some(&b"x"[..]), None, Some(&[0xff][..])]);
    assert!(parse(r#"{"data":"","raw_headers":{"a":"x"}}"#).unwrap_err().message.contains("`raw_headers`"));
}
