//! Applies files to registries in memory.

mod files;
mod prune;

use std::io::Read;

use weft_cluster_registry::registry::State;
use weft_common::rng::SeededRng;
use weft_declarative::{Value, rehearse, render_document, to_json};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureService, CreateGroup};
use weft_proto::v1::{FaultInjection, GroupSettings, Policy};

use super::input::{InputFile, read_text};
use super::manifest::{Manifest, NamespaceRules};
use super::plan::{Plan, PlanOptions};
use super::prune::PruneRules;
use super::resource::kind_keys;
use super::snapshot::{Snapshot, empty_registry};
use super::{export, report};

/// Every kind and setting, as `weft export` prints them.
const ALL_KINDS: &str = include_str!("all_kinds.toml");

const RULES: NamespaceRules<'static> = NamespaceRules { default: "default", is_explicit: false, is_strict: false };

fn parse(text: &str, rules: NamespaceRules<'_>) -> Result<Manifest, String> {
    let file = InputFile { name: "f".into(), directory: ".".into(), text: text.into() };
    Manifest::parse(&[file], rules).map_err(|failure| failure.message)
}

struct Cluster {
    registry: State,
    /// The value of every environment variable.
    variable: Option<&'static str>,
}

impl Cluster {
    fn at_level(level: u32) -> Cluster {
        Cluster { registry: State::from_proto(empty_registry(level)).unwrap(), variable: Some("/mail?key=5ec2e7") }
    }

    fn with(text: &str) -> Cluster {
        let mut cluster = Cluster::at_level(7);
        cluster.apply(text).unwrap();
        cluster
    }

    /// Returns a cluster with the topic `a` and its group `g`, which has exactly these settings.
    fn with_stored_group(settings: GroupSettings) -> Cluster {
        let mut cluster = Cluster::with("[[topics]]\nname = 'a'");
        let topic = cluster.registry.topic("", "a").unwrap().id;
        let create = CreateGroup { topic, name: "g".into(), settings: Some(settings), ..CreateGroup::default() };
        rehearse(&mut cluster.registry, Command::CreateGroup(create)).unwrap();
        cluster
    }

    /// Returns the printed changes and warnings, or the error message.
    fn apply(&mut self, text: &str) -> Result<String, String> {
        self.apply_with(text, None)
    }

    fn apply_with(&mut self, text: &str, prune: Option<PruneRules>) -> Result<String, String> {
        let manifest = parse(text, RULES)?;
        let snapshot =
            Snapshot { registry: self.registry.clone(), schedule_interval_ms_min: 10_000, omissions: Vec::new() };
        let variable = self.variable;
        let options = PlanOptions { allow_empty_subsets: false, prune, environment: &|_| variable.map(str::to_owned) };
        let plan = Plan::new(&manifest, snapshot, &options).map_err(|failure| failure.message)?;
        let lines: Vec<String> = plan.changes.iter().flat_map(report::change_lines).chain(plan.warnings).collect();
        self.registry = plan.registry;
        Ok(lines.join("\n"))
    }

    fn export(&self, namespace: &str) -> String {
        render_document(&export::document(&self.registry, &kind_keys().into_iter().collect(), namespace, false))
    }
}

#[test]
fn an_export_reproduces_the_file_and_a_second_apply_changes_nothing() {
    let mut cluster = Cluster::with(ALL_KINDS);
    assert_eq!(cluster.export("default"), ALL_KINDS);
    assert_eq!(cluster.apply(ALL_KINDS), Ok(String::new()));
    assert_eq!(cluster.apply(""), Ok("the file defines no objects".to_owned()));

    let document = export::document(&cluster.registry, &kind_keys().into_iter().collect(), "default", true);
    assert_eq!(Cluster::with(&to_json(&Value::Table(document)).to_string()).export("default"), ALL_KINDS);
}

#[test]
fn an_export_keeps_the_time_for_which_results_are_kept() {
    let file = ALL_KINDS.replace("backoff_first", "keep_results = \"1h\"\nbackoff_first");
    assert_eq!(Cluster::with(&file).export("default"), file);
}

#[test]
fn an_export_keeps_the_mode_of_a_thrift_service() {
    const ENTRY: &str = "[[services]]\nname = \"thrift:Stock\"\n";
    let pooled = format!("{ENTRY}thrift_pooled = true\n");
    let mut cluster = Cluster::with(ENTRY);
    assert_eq!(cluster.export("default"), ENTRY);
    cluster.apply(&pooled).unwrap();
    assert_eq!(cluster.apply(ENTRY), Ok(String::new()), "an omitted mode stays");

    let copy = Cluster::with(&cluster.export("default"));
    assert!(!copy.registry.service("", "thrift:Stock").unwrap().record().thrift_sessions);
    assert_eq!(copy.export("default"), pooled);
}

#[test]
fn a_path_cannot_be_closed_within_a_public_one() {
    for (settings, is_rejected) in [
        ("public = true\nmethods.'/site/admin'.public = false", true),
        ("methods = { 'GET /site' = { public = true }, '/site/admin' = { public = false } }", true),
        ("methods = { '/site/a' = { public = true }, '/site/admin' = { public = false } }", false),
    ] {
        let result = Cluster::at_level(7).apply(&format!("[[services]]\nname = 'http:site'\n{settings}"));
        assert_eq!(result.is_err_and(|error| error.contains("would stay public")), is_rejected, "{settings}");
    }
}

#[test]
fn an_export_omits_a_schedule_whose_event_is_hidden() {
    let mut state = Cluster::with(ALL_KINDS).registry.to_proto();
    let mut schedules = state.schedules.iter_mut().filter_map(|record| record.schedule.as_mut());
    schedules.find(|schedule| schedule.name == "nightly").unwrap().event = None;
    let exported = Cluster { registry: State::from_proto(state).unwrap(), variable: None }.export("default");
    assert!(exported.contains("name = \"close\"") && !exported.contains("nightly"), "{exported}");
}

#[test]
fn namespaces_survive_an_export() {
    let cluster =
        Cluster::with("namespace = 'shop'\n[[topics]]\nname = 'a'\n[[topics]]\nname = 'a'\nnamespace = 'default'");
    assert_eq!(cluster.export("shop"), "[[topics]]\nnamespace = \"shop\"\nname = \"a\"\npartitions = 8\n");
    let copy = Cluster::with(&cluster.export("*"));
    assert_eq!(copy.export("*"), cluster.export("*"));
    assert_eq!(copy.registry.topics_count(), 2);
}

#[test]
fn omitted_settings_are_reset_and_omitted_objects_stay() {
    let cases = [
        ("[[topics]]\nname = 'orders'", "retention.acked: true -> (default)", "dedup_window"),
        ("[[groups]]\ntopic = 'orders'\nname = 'billing'", "max_deliveries: 5 -> (default)", "handler"),
        ("[[groups]]\ntopic = 'orders'\nname = 'mail'\norder = 'none'", "order: (default) -> \"none\"", "paused"),
        ("[[services]]\nname = 'http:site'", "circuit_breaker: true -> (default)", "routes"),
        ("[[services]]\nname = 'shop.Cart'", "methods.Get.retry.attempts_max: 3 -> (default)", "name"),
        ("[[services]]\nname = 'counter'", "balance: \"owned\" -> (default)", "grpc_services"),
        (
            "[[schedules]]\nname = 'close'\ntopic = 'prices'\nevery = '1h'\nevent = { key = 'k' }",
            "recreates the schedule",
            "paused",
        ),
        ("[[roles]]\nname = 'storefront'\nallows = 'call'", "grant to \"web\" is not in the file", "granted_to"),
    ];
    let full = Cluster::with(ALL_KINDS);
    for (text, changed, kept) in cases {
        let mut cluster = Cluster { registry: full.registry.clone(), variable: None };
        let printed = cluster.apply(text).unwrap();
        assert!(printed.contains(changed) && !printed.contains(kept), "{text}: {printed}");
        assert!(!cluster.apply(text).unwrap().contains('~'), "{text}");
        assert_eq!(cluster.export("default").matches("\n[[").count(), ALL_KINDS.matches("\n[[").count());
    }
}

#[test]
fn errors_name_the_line_the_field_and_the_remedy() {
    let cases = [
        ("[[topic]]\nname = 'a'", "f:1: topic: unknown key; did you mean `topics`?"),
        ("[topics]\nname = 'a'", "f:1: topics: start each topic with [[topics]]"),
        ("topics:\n  - name: a", "not YAML"),
        ("[[topics]]\n\nnmae = 'a'", "f:3: topics.nmae: unknown key; did you mean `name`?"),
        ("\n[[topics]]\npartitions = 2", "f:2: topics.name: this key is required"),
        ("[[topics]]\nname = 'a'\ndedup_window = 5m", "in quotes"),
        ("[[topics]]\nname = “a”", "straight quotes"),
        ("[[topics]]\nname = 'a'\ndedup_window = 5", "f:3: topics.dedup_window: expected a duration"),
        (
            "[[topics]]\nname = 'a'\n[topics.retention]\nacked = true\nage = '1ms'",
            "f:5: topic a: retention.age_ms is 1",
        ),
        ("[[topics]]\nname = 'a'\n[[topics]]\nname = 'a'", "f:3: topic a: it is also defined at f:1"),
        ("[[topics]]\nname = 'orders'\npartitions = 1", "f:3: topic orders: partitions is 2 and cannot be lowered"),
        ("[[topics]]\nname = 'orders'\nevent_bytes_max = '9MiB'", "f:3: topic orders: event_bytes_max is 9437184"),
        (
            "[[groups]]\nname = 'g'\ntopic = 'ordres'",
            "f:3: group ordres/g: topic \"ordres\" does not exist; did you mean",
        ),
        ("[[groups]]\nname = 'g'\ntopic = 'orders'\naccept = 'image/png'", "f:4: group orders/g: accept:"),
        ("[[services]]\nname = 'a'\nbalance = 'rond-robin'", "did you mean `round-robin`?"),
        ("[[services]]\nname = 'a'\nsplit = 'v=1:80 v=2:10'", "f:3: service a: split"),
        ("[[services]]\nname = 'a'\n[services.methods.Put]\nretry.hedge_after = '5ms'", "f:4: service a:"),
        ("[[services]]\nname = 'http:b'\nroutes = 'http://shop.example/site'", "belongs to service \"http:site\""),
        ("[[schemas]]\ntopic = 'orders'\ndefinition = '{\"type\": \"array\"}'", "not backward compatible"),
        ("[[schedules]]\nname = 's'\ntopic = 'prices'\nevery = '1s'", "f:4: schedule s: every_ms"),
        (
            "[[schedules]]\nname = 's'\ntopic = 'orders'\nevery = '1h'\nevent.data = '{}'",
            "does not match its topic's schema",
        ),
        (
            "[[handlers]]\ntopic = 'orders'\ngroup = 'g'\ntarget = 'http://h/'\nquery_env = 'WEFT_TOKEN'",
            "must begin with",
        ),
        ("[[roles]]\nname = 'r'\nallows = ['call',\n'pubish']", "f:4: roles.allows: expected one of"),
        ("[[topics]]\nname = 1\n[[roles]]\nname = 2", "found 1 | f:4: roles.name"),
    ];
    let mut cluster = Cluster::with(ALL_KINDS);
    for (text, expected) in cases {
        let message = cluster.apply(text).expect_err(text);
        assert!(message.contains(expected), "{text}: {message}");
    }
    let many = |count: usize| format!("topics = [{}]", "1,".repeat(count));
    assert!(cluster.apply(&many(100)).unwrap_err().ends_with("found 1 | and more"));
}

#[test]
fn a_misleading_filter_is_an_error_unless_the_group_already_has_it() {
    let stored = GroupSettings { filter: Some("type = a.*".into()), ..GroupSettings::default() };
    let mut cluster = Cluster::with_stored_group(stored);
    let file = |group: &str, filter: &str| format!("[[groups]]\ntopic = 'a'\nname = '{group}'\nfilter = '{filter}'");
    assert!(cluster.apply(&file("g", "type = a.*")).unwrap().contains("literally"));
    assert!(cluster.apply(&file("g", "type = b.*")).unwrap_err().contains("literally"));
    assert!(cluster.apply(&file("new", "type = a.*")).unwrap_err().contains("literally"));
}

#[test]
fn a_delivery_limit_brings_its_backoff_unless_the_group_already_has_a_limit() {
    let file = "[[groups]]\ntopic = 'a'\nname = 'g'\nmax_deliveries = 5";
    let first_delay_ms = |cluster: &Cluster| cluster.registry.groups_all().next()?.settings.as_ref()?.backoff_first_ms;
    for mut cluster in [Cluster::with("[[topics]]\nname = 'a'"), Cluster::with_stored_group(GroupSettings::default())] {
        assert!(!cluster.apply(file).unwrap().contains("backoff"));
        assert_eq!(cluster.apply(file), Ok(String::new()));
        assert_eq!(first_delay_ms(&cluster), Some(2_000));
    }

    let mut old = Cluster::with_stored_group(GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() });
    assert_eq!(old.apply(file), Ok(String::new()));
    assert_eq!(first_delay_ms(&Cluster::with(&old.export("default"))), Some(100));
}

#[test]
fn the_path_of_a_webhook_is_never_printed() {
    let mut cluster = Cluster::at_level(7);
    cluster.variable = None;
    assert!(cluster.apply(ALL_KINDS).unwrap_err().contains("WEBHOOK_DEFAULT_ORDERS_MAIL is not set"));
    cluster.variable = Some("/mail?key=5ec2e7");
    assert!(!cluster.apply(ALL_KINDS).unwrap().contains("5ec2e7"));
    cluster.variable = None;
    assert_eq!(cluster.apply(ALL_KINDS), Ok(String::new()));
    cluster.variable = Some("/mail?key=0the2");
    assert_eq!(cluster.apply(ALL_KINDS).unwrap(), "~ handler orders/mail\n    path: \"(hidden)\" -> \"(changed)\"");
    assert!(cluster.registry.handled_groups().any(|(_, handler)| handler.service.ends_with("/mail?key=0the2")));
    cluster.variable = Some(".example/");
    assert!(cluster.apply(ALL_KINDS).unwrap_err().contains("does not begin with `/`"));

    let with_query = ALL_KINDS.replace("9\"\npath_env", "9/mail\"\nquery_env");
    for variable in [None, Some("?key=0the2")] {
        cluster.variable = variable;
        assert_eq!(cluster.apply(&with_query), Ok(String::new()));
    }
}

#[test]
fn a_role_with_groups_is_exported_as_it_was_applied() {
    let file = "[[roles]]\nname = \"billing\"\nallows = [\"subscribe\", \"read\"]\nnamespaces = [\"default\"]\ngroups = [\"billing*\"]\n";
    let mut cluster = Cluster::at_level(7);
    cluster.apply(file).unwrap();
    assert!(cluster.export("default").contains(file), "{}", cluster.export("default"));
    assert!(Cluster::at_level(6).apply(file).is_err());
}

#[test]
fn an_injected_fault_is_neither_exported_nor_removed() {
    let mut cluster = Cluster::with(ALL_KINDS);
    let expires_ms = cluster.registry.log_time().0 + 60_000;
    let fault = Some(FaultInjection { abort_percent: 5, expires_ms, ..FaultInjection::default() });
    let inject = ConfigureService {
        service: "shop.Cart".into(),
        policy: Some(Policy { fault, ..Policy::default() }),
        policy_fields: vec!["fault".into()],
        ..ConfigureService::default()
    };
    rehearse(&mut cluster.registry, Command::ConfigureService(inject)).unwrap();
    assert_eq!(cluster.export("default"), ALL_KINDS);
    cluster.apply("[[services]]\nname = 'shop.Cart'").unwrap();
    assert_eq!(cluster.registry.service("default", "shop.Cart").unwrap().record().policies[0].fault, fault);
}

#[test]
fn new_groups_exist_before_an_existing_topic_deletes_acked_events() {
    let mut cluster = Cluster::with("[[topics]]\nname = 'a'");
    let printed = cluster.apply("[[topics]]\nname = 'a'\nretention.acked = true\n[[groups]]\ntopic = 'a'\nname = 'g'");
    assert!(printed.unwrap().starts_with("+ group a/g"));
}

#[test]
fn encodings_and_line_endings_are_read_and_endless_input_is_rejected() {
    let windows = format!("\u{feff}{}", ALL_KINDS.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [windows.as_bytes(), &utf16] {
        assert_eq!(read_text(bytes).unwrap(), ALL_KINDS);
    }
    assert!(read_text(&b"\n# caf\xe9"[..]).unwrap_err().to_string().contains("line 2"));
    assert!(read_text(b"#".chain(std::io::repeat(b'a'))).unwrap_err().to_string().contains("larger than 16 MiB"));
}

/// Each file is the full one without some optional lines, and is applied on top of the previous ones.
#[test]
fn any_sequence_of_files_converges_and_round_trips() {
    const KEPT: [&str; 10] = ["[", "name ", "topic ", "group ", "target", "allows", "cron", "at ", "event ", "grpc_"];
    let mut rng = SeededRng::new(7);
    let mut cluster = Cluster::with(ALL_KINDS);
    let mut accepted = 0;
    for _ in 0..40 {
        let is_optional = |line: &str| {
            line.contains(" = ") && !line.ends_with("'''") && !KEPT.iter().any(|prefix| line.starts_with(prefix))
        };
        let lines = ALL_KINDS.lines().filter(|line| !is_optional(line) || rng.below(5) > 0);
        let text = lines.collect::<Vec<_>>().join("\n");
        if cluster.apply(&text).is_err() {
            continue;
        }
        accepted += 1;
        let exported = cluster.export("default");
        assert!(!cluster.apply(&text).unwrap().contains(" -> "), "{text}");
        assert_eq!(Cluster::with(&exported).export("default"), exported);
    }
    assert!(accepted >= 10, "only {accepted} files were valid");
}

#[test]
fn mutated_files_never_panic() {
    let seeds: Vec<Vec<u8>> = ALL_KINDS.split("\n\n[[").skip(1).map(|entry| format!("[[{entry}").into()).collect();
    let topics = Cluster::with("[[topics]]\nname = 'orders'\n[[topics]]\nname = 'prices'");
    weft_fuzz::run(&seeds, |bytes| {
        let mut cluster = Cluster { registry: topics.registry.clone(), variable: None };
        if let Ok(text) = read_text(bytes) {
            drop(cluster.apply(&text));
        }
    });
}

#[test]
fn the_default_partitioner_applies_only_to_new_topics() {
    let file = "[[topics]]\nname = 'a'";
    assert_eq!(Cluster::with(file).registry.topic("", "a").unwrap().partitioner(), weft_sdk::Partitioner::Murmur2);

    let mut cluster = Cluster::with("[[topics]]\nname = 'a'\npartitioner = 'weft'");
    assert_eq!(cluster.apply(file), Ok(String::new()));
    assert_eq!(Cluster::with(&cluster.export("default")).registry.topic("", "a").unwrap().partitioner, 0);
}

#[test]
fn a_partitioner_and_raw_headers_survive_an_export() {
    let cluster = Cluster::with(
        "[[topics]]\nname = 'a'\npartitioner = 'murmur2'\n[[schedules]]\nname = 's'\ntopic = 'a'\nevery = '1h'\n\
         event = { null_data = true, raw_headers = [{ name = 'n' }, { name = 'n', value_base64 = '' }] }",
    );
    let mut copy = Cluster::with(&cluster.export("default"));
    assert_eq!(copy.registry.topic("", "a").unwrap().partitioner(), weft_sdk::Partitioner::Murmur2);
    let event = copy.registry.schedule("", "s").unwrap().schedule.clone().unwrap().event.unwrap();
    assert!(event.null_data);
    assert_eq!(event.raw_headers.iter().map(|header| header.value.is_some()).collect::<Vec<_>>(), [false, true]);
    assert!(copy.apply("[[topics]]\nname = 'a'\npartitioner = 'weft'").unwrap_err().contains("cannot be changed"));
}

#[test]
fn a_quota_is_raised_before_topics_are_created_and_created_after_them() {
    let topics = |names: &str| names.chars().map(|name| format!("[[topics]]\nname = '{name}'\n")).collect::<String>();
    let mut cluster = Cluster::with(&format!("[[quotas]]\ntopics_max = 1\n{}", topics("ab")));
    assert!(cluster.apply(&topics("abc")).unwrap_err().contains("topic c"));
    let printed = cluster.apply(&format!("{}[[quotas]]\ntopics_max = 3", topics("abc"))).unwrap();
    assert!(printed.starts_with("~ quota of default\n    topics_max: 1 -> 3\n+ topic c"), "{printed}");

    let only_quota = "[[quotas]]\nnamespace = \"shop\"\ncalls_per_second = 5\n";
    assert_eq!(Cluster::with(only_quota).export("*"), only_quota);
}

#[test]
fn export_accepts_every_kind() {
    assert_eq!(kind_keys(), weft_cli_base::args::RESOURCE_KINDS);
}
