//! Tests of command-line parsing.

mod chart;
mod help;
mod reference;
mod startup;

use clap::{CommandFactory, Parser};

use super::*;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(line.split_whitespace())
}

#[test]
fn clap_definitions_are_valid() {
    Cli::command().debug_assert();
}

#[test]
fn health_rejects_server_and_context_flags() {
    let parse_error = |line: &str| {
        let cli = command().try_get_matches_from(line.split_whitespace()).and_then(|matches| parse_matches(&matches));
        cli.err().map(|error| error.to_string())
    };
    for line in ["weft health --server n2:7400", "weft --server n2:7400 health", "weft health --context prod"] {
        assert!(parse_error(line).is_some_and(|error| error.contains("--admin-listen")), "{line}");
    }
    assert_eq!(parse_error("weft health --live"), None);
}

#[test]
fn token_file_flag_overrides_token_variable() {
    let file = |line: &str| {
        // `PATH` stands in for the token variable, because it is always set.
        let command = Cli::command().mut_arg("node_token", |arg| arg.env("PATH"));
        let cli = command.try_get_matches_from(line.split_whitespace()).and_then(|matches| parse_matches(&matches));
        let cli = cli.unwrap_or_else(|error| panic!("{line}: {error}"));
        cli.target.token.file().map(|file| file.display().to_string())
    };
    assert_eq!(file("weft --token-file f topic list").as_deref(), Some("f"));
    assert_eq!(file("weft topic list --token-file f").as_deref(), Some("f"));
    assert_eq!(file("weft topic list --token-file f --token weft_1_2"), None);
}

#[test]
fn context_flag_disables_the_variables_of_another_cluster() {
    let target = |line: &str| {
        // `PATH` stands in for the variables, because it is always set.
        let command = Cli::command()
            .mut_arg("server", |arg| arg.env("PATH").value_parser(clap::value_parser!(String)))
            .mut_arg("node_token", |arg| arg.env("PATH"))
            .mut_arg("node_ca", |arg| arg.env("PATH"));
        let cli = command.try_get_matches_from(line.split_whitespace()).and_then(|matches| parse_matches(&matches));
        let target = cli.unwrap_or_else(|error| panic!("{line}: {error}")).target;
        (!target.server.is_empty(), target.token.is_given(), target.tls.ca().is_some())
    };
    assert_eq!(target("weft topic list"), (true, true, true));
    assert_eq!(target("weft --context staging topic list"), (false, false, false));
    assert_eq!(target("weft topic list --context staging --token-file f"), (false, true, false));
    assert_eq!(target("weft topic list --context staging --server n1:7400"), (true, false, false));
}

#[test]
fn an_exported_token_reaches_a_named_context_only_by_login() {
    let has_token = |line: &str| {
        let command = Cli::command().mut_arg("node_token", |arg| arg.env("PATH"));
        let cli = command.try_get_matches_from(line.split_whitespace()).and_then(|matches| parse_matches(&matches));
        cli.unwrap_or_else(|error| panic!("{line}: {error}")).target.token.is_given()
    };
    let lines = ["weft topic list", "weft topic list --context staging", "weft login --context staging"];
    assert_eq!(lines.map(has_token), [true, false, true]);
}

#[test]
fn variables_for_both_a_context_and_servers_are_rejected() {
    let is_accepted = |line: &str| {
        // `PATH` stands in for the variables, because it is always set.
        let command = Cli::command()
            .mut_arg("server", |arg| arg.env("PATH").value_parser(clap::value_parser!(String)))
            .mut_arg("context", |arg| arg.env("PATH"));
        command.try_get_matches_from(line.split_whitespace()).and_then(|matches| parse_matches(&matches)).is_ok()
    };
    assert!(!is_accepted("weft topic delete orders"));
    assert!(is_accepted("weft topic delete orders --context staging"));
    assert!(is_accepted("weft topic delete orders --server n1:7400"));
    assert!(is_accepted("weft context list"));
}

#[test]
fn command_options_are_listed_before_global_options() {
    let mut command = Cli::command();
    let seek = command.find_subcommand_mut("group").and_then(|group| group.find_subcommand_mut("seek"));
    let own = seek.expect("the command exists").get_arguments().filter(|arg| !arg.is_positional());
    let own: Vec<usize> = own.map(clap::Arg::get_display_order).collect();
    let server = command.get_arguments().find(|arg| arg.get_id() == "server").expect("the option exists");
    assert!(own.iter().all(|order| *order < server.get_display_order()), "{own:?}");
}

#[test]
fn commands_that_scripts_rely_on_parse() {
    for line in [
        "weft dev",
        "weft dev --nodes 1 --dir /tmp/x --port 9000",
        "weft start --config weft.toml --name n1 --dir d --listen 127.0.0.1:7400 --peer-listen 127.0.0.1:7401 \
         --admin-listen 127.0.0.1:7403 --seed 127.0.0.1:7411 127.0.0.1:7421 --bootstrap-expect 3 --ca-cert ca.pem \
         --cert n1.pem --key n1.key",
        "weft start --seed 127.0.0.1:7411 --seed 127.0.0.1:7421 --set link.mtu=1400 --insecure",
        "weft --server 127.0.0.1:7410 topic create flights --partitions 8",
        "weft topic list --json",
        "weft topic describe flights",
        "weft topic dump flights --json",
        "weft topic configure flights --event-bytes-max 4MiB --dedup-window 5m",
        "weft topic alter flights --retention 7d",
        "weft topic delete flights",
        "weft topic delete flights --yes",
        "weft topic create flights --if-not-exists --namespace blue",
        "weft --namespace blue service list",
        "weft service delete shop.Cart --force",
        "weft service configure shop.Cart --add-idempotent a.B/C --remove-idempotent a.B/D --force",
        "weft ca issue n1 --days 30",
        "weft ca issue n1 --dir ca --out certificates --replace",
        "weft config check --name n1 --listen 127.0.0.1:7400",
        "weft group list",
        "weft thrift call Cart get --idl cart.thrift --json {} --address 127.0.0.1:7402",
        "weft thrift sniff --file captured.bin",
        "weft group list flights --json",
        "weft group describe flights g",
        "weft group delete flights g",
        "weft group configure flights g --filter type=a",
        "weft handler bind flights g shop.Flights/HandleBatch --from now --filter key=a",
        "weft handler bind flights g https://shop.example/events?key=1 --structured",
        "weft handler unbind flights g",
        "weft handler list --json",
        "weft subscribe flights --filter type=a --count 1",
        "weft publish flights --key k --data d --json",
        "weft publish flights --file data.bin",
        "weft publish flights --csv flights.csv --key-column tailnum --ack accepted",
        "weft publish flights --json-lines - --ack committed",
        "weft publish flights --lines - --key k",
        "weft subscribe flights --from earliest --raw",
        "weft publish flights --csv f --from-row 7 --timeout 90s",
        "weft publish flights --data d --timeout 5",
        "weft --server http://127.0.0.1:7400/ version",
        "weft publish flights --data d --delay 2h --ttl 1d",
        "weft publish flights --data d --deliver-at 2026-03-01T08:00:00Z",
        "weft event ticket show flights 3/17",
        "weft event ticket cancel flights 3/17 --json",
        "weft schedule create s --topic flights --cron @daily --time-zone Europe/Zurich --data d --catch-up none",
        "weft schedule create s --topic flights --every 30s --key k --header tenant=acme --catch-up 100",
        "weft schedule create s --topic flights --at 2026-03-01T08:00:00Z",
        "weft schedule list",
        "weft schedule describe s",
        "weft schedule pause s",
        "weft schedule resume s",
        "weft schedule fire s",
        "weft schedule delete s",
        "weft file upload files report.pdf --name r.pdf --type application/pdf --ack handled --groups scan,index",
        "weft file upload files - --json",
        "weft file upload files film.mp4 --resume 3-0-21",
        "weft file download 3-0-19 --out -",
        "weft file list files",
        "weft file describe 3-0-19 --json",
        "weft backup create --to s3://bucket/weft --topic a --topic b",
        "weft backup list --from /backup --json",
        "weft backup verify --from /backup --backup 20261220T020000Z-3f9a",
        "weft backup restore --from /backup --topic a --as b",
        "weft backup restore --from /backup --append",
        "weft subscribe flights --group g --from earliest --count 10 --json",
        "weft subscribe flights --from 17",
        "weft cluster members",
        "weft check --json",
        "weft top --once --interval 1s --json",
        "weft support-bundle --config weft.toml --log a.log --log b.log --out x.tar.gz",
        "weft check --admin-listen 127.0.0.1:9003,127.0.0.1:9013",
        "weft cluster status --json",
        "weft cluster shards",
        "weft cluster transfer 3 n2",
        "weft cluster drain n4 --timeout 10m",
        "weft cluster drain n4 --undo --json",
        "weft cluster drain n4 --detach",
        "weft cluster remove n4",
        "weft cluster replace n2 n5",
        "weft cluster rebalance --watch --json",
        "weft cluster upgrade check --config weft.toml",
        "weft cluster upgrade status",
        "weft cluster upgrade finalize",
        "weft why orders/3 --since 10m",
        "weft why shard 17 --json",
        "weft why event orders/3/17",
        "weft recover --dir d --survey n1.json",
        "weft recover --dir d --with n1.json --with n4.json --yes",
        "weft service register shop.Cart --address 127.0.0.1:80 --check grpc",
        "weft service register shop --grpc-service a.B --grpc-service a.C --address h:80 --check http:/z --ttl 10s",
        "weft service register a.B --address h:80 --tls --tls-ca f --tls-name n --metadata a=b --weight 7 --zone z",
        "weft service deregister shop.Cart --address 127.0.0.1:80",
        "weft service list",
        "weft service describe shop.Cart --json",
        "weft service configure shop.Cart --balance weighted --idempotent shop.Cart/*",
        "weft service configure shop.Cart --timeout 0s",
        "weft service configure shop.Cart --timeout 49d",
        "weft call shop.Cart",
        "weft call shop.Cart/Get --json {\"id\":1} --header a=b --timeout 2s",
        "weft call shop.Cart/Import --json -",
        "weft context add prod --server a:1,b:1 --tls-ca ca.pem --token-file f --replace",
        "weft context list --json",
        "weft context use prod",
        "weft context delete prod",
        "weft login --context prod",
        "weft token create alice --group ops --role admin",
        "weft token list --json",
        "weft token revoke 00c0ffee00c0ffee --last",
        "weft token generate",
        "weft --token weft_1_2 role set r --allow publish,admin --in shop --topic orders* --service a.*",
        "weft role list --token-file f",
        "weft role delete r",
        "weft grant add r group:ops",
        "weft grant remove r alice",
        "weft grant list",
        "weft namespace quota set shop --topics 100 --publish-bytes 50MB/s --calls 1000/s",
        "weft namespace quota set shop --calls 5",
        "weft namespace quota set shop --connections 500 --stored-bytes 10GiB",
        "weft namespace quota list --json",
        "weft namespace quota delete shop",
        "weft token create ci --expires 30d",
        "weft dev --access",
        "weft completion bash",
        "weft ca init --dir ca",
        "weft ca issue n1 --dir ca --ip 127.0.0.1",
        "weft ca rotate begin --dir ca --out certificates",
        "weft ca rotate renew n1 n2 --dir ca --days 365",
        "weft ca rotate finish",
        "weft config check --config weft.toml",
        "weft config show",
        "weft shard dump --dir d",
        "weft version",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn usage_errors_are_one_line() {
    for (line, expected) in [
        ("weft publish flights", "required"),
        ("weft publish flights --data a --file b", "cannot be used with"),
        ("weft publish flights --csv f --key k", "cannot be used with"),
        ("weft publish flights --csv f --content-type text/csv", "cannot be used with"),
        ("weft publish flights --data d --from-row 2", "cannot be used with"),
        ("weft publish flights --data d --timeout soon", "5s, 500ms or 1m"),
        ("weft publish flights --data d --timeout 18446744073709551615", "100 years"),
        ("weft request prices --data d --timeout soon", "5s, 500ms or 1m"),
        ("weft --server nonsense version", "write host:port"),
        ("weft subscribe flights --from yesterday", "`earliest`, `now` or an offset"),
        ("weft topic create", "NAME"),
        ("weft ca issue n1 --days 0", "1..=36500"),
        ("weft service configure s --idempotent a.B/C --add-idempotent a.B/D", "cannot be used with"),
        ("weft service configure s --timeout 1ns", "1ms to 49d"),
        ("weft service configure s --timeout 50d", "1ms to 49d"),
        ("weft schedule create s --topic t --every 0s", "at least 10s"),
        ("weft cluster transfer x n1", "invalid"),
        ("weft dev --nodes 0", "1..=9"),
        ("weft cluster drain n1 --undo --detach", "cannot be used with"),
        ("weft recover --dir d --survey f --yes", "cannot be used with"),
        ("weft service register a.B --address h:1 --check http:z", "http:/PATH"),
        ("weft service register a.B --address h:1 --tls-name n", "--tls"),
        ("weft service register a.B --address h:1 --metadata =v", "NAME=VALUE"),
        ("weft file upload files f --name n --resume 3-0-21", "cannot be used with"),
        ("weft backup restore --from /backup --as b", "--topic"),
        ("weft tpic list", "tpic"),
        ("weft check --admin-listen 7403", "127.0.0.1:7403"),
        ("weft grant delete r a", "`weft grant --help`"),
        ("weft file upload a b --timeout 3s", "`weft file upload --help`"),
        ("weft token create ci --expires soon", "30d or 12h"),
        ("weft token create ci --expires 0s", "30d or 12h"),
        ("weft namespace quota set shop", "--calls"),
        ("weft namespace quota set shop --publish-bytes fast", "50MB/s"),
        ("weft namespace quota set shop --stored-bytes 0", "10GiB"),
    ] {
        let error = parse(line).expect_err(line);
        let failure = Failure::usage(&error);
        assert!(failure.message.contains(expected), "{line}: {}", failure.message);
        assert!(!failure.message.contains('\n') && !failure.message.contains("For more"), "{}", failure.message);
    }
}

#[test]
fn a_thrift_service_is_called_with_or_without_its_prefix() {
    for name in ["Cart", "thrift:Cart"] {
        let command = parse(&format!("weft thrift call {name} get --idl cart.thrift")).unwrap().command;
        let Command::Thrift(weft_cli_base::args::Thrift::Call(call)) = command else { panic!("a call") };
        assert_eq!(call.service, "Cart");
    }
}

#[test]
fn server_flag_accepts_lists_and_repeats() {
    let cli = parse("weft --server a:1,b:1 --server c:1 version").unwrap();
    assert_eq!(cli.target.server, ["a:1", "b:1", "c:1"]);
}

#[test]
fn only_a_count_of_one_is_singular() {
    assert_eq!(
        [0, 1, 11].map(|count| weft_cli_base::output::plural(count, "replica")),
        ["0 replicas", "1 replica", "11 replicas"]
    );
}

#[test]
fn failure_json_has_code_and_retry() {
    let failure = Failure::from(weft_sdk::Error::Unreachable("n1".into()));
    assert_eq!(failure.json()["code"], "NOT_READY");
    assert_eq!(failure.json()["retry"], "SAME");
}

#[test]
fn json_flag_takes_a_value_only_for_call() {
    assert_eq!(parse("weft topic list --json").unwrap().json, [""]);
    assert_eq!(parse("weft --json topic list").unwrap().json, [""]);
    assert!(parse("weft topic list").unwrap().json.is_empty());
    for before in ["weft --json call a.B/C", "weft call a.B/C --json", "weft --json call a.B/C --json {}"] {
        let cli = parse(before).unwrap_or_else(|error| panic!("{before}: {error}"));
        assert!(!cli.json.is_empty(), "{before}");
        let Command::Call(call) = cli.command else { panic!("a call") };
        assert!(matches!(&*call.json.concat(), "" | "{}"), "{before}: {:?}", call.json);
    }
    let Command::Call(call) = parse("weft call a.B/C --json {}").unwrap().command else { panic!("a call") };
    assert_eq!(call.json, ["{}"]);
    let Command::Call(call) = parse("weft call a.B/C --json {} --json {\"n\":1}").unwrap().command else {
        panic!("a call")
    };
    assert_eq!(call.json, ["{}", "{\"n\":1}"]);
}
