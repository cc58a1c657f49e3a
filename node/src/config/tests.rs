//! Tests of configuration loading, and of its agreement with `deploy/weft.toml`.

#![allow(clippy::disallowed_methods, reason = "a test reads deploy/weft.toml")]

use std::collections::BTreeMap;

use super::*;

fn file(text: &str) -> Sources {
    Sources { file: Some(("weft.toml".into(), text.into())), ..Sources::default() }
}

fn refusal(sources: &Sources) -> String {
    load(sources).expect_err("it must be refused").to_string()
}

#[test]
fn file_errors_name_file_key_and_remedy() {
    let cases = [
        ("[link]\nmut = 1452", vec!["weft.toml: link.mut:", "did you mean `link.mtu`?"]),
        ("[lnk]\nmtu = 1452", vec!["weft.toml: lnk:", "did you mean `link`?"]),
        ("[link]\nmtu = 9000", vec!["link.mtu", "6500"]),
        ("[link]\nmtu = \"big\"", vec!["weft.toml: link.mtu:", "`big`", "the default is 0"]),
        ("[link]\nmtu = 70000", vec!["weft.toml: link.mtu:", "70000"]),
        ("[link]\nsuspect_after = \"600 parsecs\"", vec!["weft.toml: link.suspect_after:", "600ms"]),
        ("[link]\nsocket_buffer = \"4 bananas\"", vec!["weft.toml: link.socket_buffer:", "4.0 MiB"]),
        ("[node]\nlisten = \"localhost\"", vec!["weft.toml: node.listen:", "0.0.0.0:7400"]),
        ("[node]\nseeds = [\"10.0.0.1\"]", vec!["node.seeds:", "`10.0.0.1` is not host:port"]),
        ("[node]\nadvertise = \"a b:1\"", vec!["node.advertise:", "not host:port"]),
        ("[node]\nname = \"a b\"", vec!["node.name:", "a-z"]),
        ("[node]\npeer_listen = \"127.0.0.1:7400\"", vec!["node.peer_listen:", "already used by node.listen"]),
        ("[node]\nlanes = 2000", vec!["node.lanes:", "at most 1024"]),
        ("[node]\nweight = 0", vec!["node.weight:", "1 to 10,000"]),
        ("[raft]\nshards = 48", vec!["raft.shards:", "power of two", "64"]),
        ("[raft]\nreplication = 2", vec!["raft.replication:", "1, 3, 5 or 7"]),
        ("[raft]\naccept_timeout = \"0s\"", vec!["raft.accept_timeout", "at least 100ms"]),
        ("[log]\nformat = \"xml\"", vec!["weft.toml: log.format:", "`xml`", "`text`", "`json`"]),
        ("[api]\nmessage_bytes_max = \"1 KiB\"", vec!["api.message_bytes_max", "1.0 KiB", "9.0 MiB"]),
        ("[[services]]\nname = \"shop.Cart\"", vec!["services[0]:", "host:port"]),
        (
            "[[services]]\nname = \"shop.Cart\"\nadress = \"h:1\"",
            vec!["weft.toml: services[0].adress:", "did you mean `address`?"],
        ),
        ("[[services]]\nname = \"s\"\naddress = \"h:1\"\ncheck = \"ping\"", vec!["services[0]:", "grpc:NAME"]),
        ("[[services]]\nname = \"s\"\naddress = \"h:1\"\ntls_name = \"h\"", vec!["services[0]:", "tls"]),
        (
            "[[services]]\nname=\"s\"\naddress=\"h:1\"\n[[services]]\nname=\"s\"\naddress=\"h:1\"",
            vec!["services[1]:", "twice"],
        ),
        ("[node\nname = 1", vec!["weft.toml:", "invalid TOML at line 1, column 6"]),
        ("[access.jwt]\njwks = \"https://id/keys?key=5ec2e7", vec!["invalid TOML at line 2"]),
    ];
    for (text, wanted) in cases {
        let refusal = refusal(&file(text));
        for part in wanted {
            assert!(refusal.contains(part), "`{part}` is missing from: {refusal}");
        }
        assert!(!refusal.contains('\n'), "one line: {refusal}");
        assert!(!refusal.contains("5ec2e7"), "the error would leak a secret into the log: {refusal}");
    }
}

#[test]
fn flags_override_variables_which_override_file() {
    let mut sources = file("[node]\nname = \"a\"\nzone = \"z1\"\n[link]\nmtu = 1300");
    sources.variables = vec![
        ("HOME".into(), "/root".into()),
        ("WEFT_SERVER".into(), "127.0.0.1:7400".into()),
        ("WEFT_NODE__ZONE".into(), "z2".into()),
        ("WEFT_LINK__MTU".into(), "1400".into()),
        ("WEFT_NODE__SEEDS".into(), "10.0.0.1:7401,10.0.0.2:7401".into()),
        ("WEFT_NODE__STOP_TIMEOUT".into(), "3s".into()),
    ];
    sources.flags = vec![
        ("--set".into(), "link.mtu".into(), "1500".into()),
        ("--listen".into(), "node.listen".into(), "127.0.0.1:7500".into()),
        ("--name".into(), "node.name".into(), "7".into()),
    ];
    let config = load(&sources).unwrap();
    assert_eq!((config.node.name.as_str(), config.node.zone.as_str(), config.link.mtu), ("7", "z2", 1500));
    assert_eq!(config.node.seeds, ["10.0.0.1:7401", "10.0.0.2:7401"]);
    assert_eq!(config.node.listen.to_string(), "127.0.0.1:7500");
    assert_eq!(config.node.stop_timeout, std::time::Duration::from_secs(3));
    // Kubernetes passes an empty zone to a pod whose machine has no zone label.
    sources.variables = vec![("WEFT_NODE__ZONE".into(), String::new())];
    assert_eq!(load(&sources).unwrap().node.zone, "default");
}

#[test]
fn errors_name_invalid_variable_or_flag() {
    let variable = |name: &str, text: &str| {
        refusal(&Sources { variables: vec![(name.into(), text.into())], ..Sources::default() })
    };
    assert!(variable("WEFT_LINK__MTU", "big").starts_with("WEFT_LINK__MTU: link.mtu: "));
    assert!(variable("WEFT_LINK__MUT", "1400").contains("did you mean `link.mtu`?"));
    assert!(variable("WEFT_LINK_MTU", "1400").contains("write WEFT_LINK__MTU"));
    let flags = vec![("--listen".into(), "node.listen".into(), "nowhere".into())];
    assert!(refusal(&Sources { flags, ..Sources::default() }).starts_with("--listen: node.listen: "));
}

fn variables(pairs: &[(&str, &str)]) -> Sources {
    let variables = pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
    Sources { variables, ..Sources::default() }
}

#[test]
fn variables_hold_lists_and_tables() {
    let config = load(&variables(&[
        ("WEFT_NODE__SEEDS", "[::1]:7401,[::2]:7401"),
        ("WEFT_API__CORS_ORIGINS", "[https://a.example, \"https://b.example\"]"),
        ("WEFT_KUBERNETES__NAMESPACES", ""),
        ("WEFT_SERVICES", "[{name=shop.Cart, address=cart:80, tls=on, weight=\"5\", metadata={team=shop}}]"),
        ("WEFT_API__TLS__CERT", "[1].pem"),
        ("WEFT_API__TLS__KEY", "[1].key"),
        ("WEFT_LINK__SOCKET_BUFFER", "1048576"),
        ("WEFT_TELEMETRY__TRACE_SAMPLE", "1"),
    ]))
    .unwrap();
    assert_eq!(config.node.seeds, ["[::1]:7401", "[::2]:7401"]);
    assert_eq!(config.api.cors_origins, ["https://a.example", "https://b.example"]);
    assert_eq!(config.kubernetes.namespaces, Vec::<String>::new());
    let service = &config.services[0];
    assert_eq!((service.address.as_str(), service.tls, service.weight), ("cart:80", true, 5));
    assert_eq!(service.metadata["team"], "shop");
    assert_eq!(config.api.tls.cert.to_str(), Some("[1].pem"));
    assert_eq!(config.link.socket_buffer.as_u64(), 1 << 20);
    assert_eq!(config.telemetry.trace_sample, 1.0);
}

#[test]
fn booleans_and_numbers_have_several_spellings() {
    for (words, expected) in [(["true", "TRUE", "Yes", "on", "1"], true), (["false", "False", "no", "OFF", "0"], false)]
    {
        for word in words {
            assert_eq!(load(&variables(&[("WEFT_RAFT__QUIESCE", word)])).unwrap().raft.quiesce, expected, "{word}");
            assert_eq!(load(&file(&format!("raft.quiesce = '{word}'"))).unwrap().raft.quiesce, expected, "{word}");
        }
    }
    assert!(refusal(&variables(&[("WEFT_RAFT__QUIESCE", "2")])).contains("expected a boolean"));
    let config =
        load(&file("link.mtu = ' 1400'\nlink.socket_buffer = 65536\ntelemetry.trace_sample = '0.25'")).unwrap();
    assert_eq!((config.link.mtu, config.link.socket_buffer.as_u64()), (1400, 65_536));
    assert_eq!(config.telemetry.trace_sample, 0.25);
}

#[test]
fn a_later_list_replaces_an_earlier_one_and_errors_name_the_source_that_applies() {
    let file = file("node.seeds = ['a:1']\nlink.mtu = 'big'").file;
    let sources =
        |mtu| Sources { file: file.clone(), ..variables(&[("WEFT_NODE__SEEDS", "b:1"), ("WEFT_LINK__MTU", mtu)]) };
    assert_eq!(load(&sources("1400")).unwrap().node.seeds, ["b:1"]);
    assert_eq!(
        refusal(&sources("huge")),
        "WEFT_LINK__MTU: link.mtu: expected an integer from 0 to 65,535, found `huge`; the default is 0"
    );
}

#[test]
fn reports_all_errors_at_once() {
    let mut sources = file(
        "[node]\nlisten = \"nowhere\"\npeer_listen = \"127.0.0.1:7400\"\nweight = 0\n[link]\nmut = 1\nmtu = 9000\n[raft]\n\
         shards = 48\n[[services]]\nname = \"s\"",
    );
    sources.variables = vec![("WEFT_LINK_MTU".into(), "1400".into())];
    sources.flags = vec![("--set".into(), "foo.bar".into(), "1".into()), ("--set".into(), "link".into(), "1".into())];
    let errors = load_collecting_errors(&sources).expect_err("all wrong");
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    for part in [
        "WEFT_LINK_MTU: link.mtu: write WEFT_LINK__MTU",
        "--set: foo.bar: unknown key; `weft config show` lists all keys",
        "--set: link: is a section, not a key; specify one of its keys, for example `link.",
        "weft.toml: node.listen:",
        "weft.toml: link.mut: unknown key; did you mean `link.mtu`?",
        "node.weight: is 0",
        "link.mtu",
        "raft.shards: is 48",
        "services[0]:",
    ] {
        assert!(errors.iter().any(|error| error.contains(part)), "`{part}` is missing from: {errors:#?}");
    }
    assert_eq!(errors.len(), 9, "{errors:#?}");
    assert!(refusal(&file("[api]\nmax_connections = 1")).contains("did you mean `api.connections_max`?"));
    load_collecting_errors(&file("[node]\nname = \"a\"")).expect("nothing is wrong");
}

#[test]
fn deploy_file_documents_every_key_with_its_default_and_sets_none() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/weft.toml");
    let shipped = std::fs::read_to_string(path).unwrap();
    let set = shipped.lines().find(|line| !line.starts_with('#') && line.contains('='));
    assert_eq!(set, None, "a key that the file sets would keep its value when a release changes the default");
    load(&file(&shipped)).unwrap();

    let lines = super::reference::documented_lines().into_iter().map(|(line, _)| line);
    let text = lines.take_while(|line| !line.starts_with("[[")).collect::<Vec<_>>().join("\n");
    let leaves = |value: &toml::Value| {
        let mut keys = BTreeMap::new();
        check::collect("", value, &mut keys);
        keys
    };
    let config = load(&file(&text)).unwrap();
    let read = leaves(&toml::Value::try_from(&config).unwrap());
    assert_eq!(read, leaves(&toml::Value::try_from(Config::default()).unwrap()), "values are the defaults");
    let written: Vec<String> = leaves(&text.parse::<toml::Table>().unwrap().into()).into_keys().collect();
    assert_eq!(written, check::keys(), "every key is in the file");
}
