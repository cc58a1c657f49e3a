//! Each rule with an input that violates it.

use super::packages::{Package, is_allowed};
use super::sources::{self, FILE_LINES_MAX, Source};
use super::*;

/// The violations that a rule reports.
fn found(rule: impl FnOnce(&mut Vec<String>)) -> Vec<String> {
    let mut violations = Vec::new();
    rule(&mut violations);
    violations
}

#[test]
fn reports_forbidden_names_in_sources() {
    type Rule = fn(&Source, &mut Vec<String>);
    // (rule, file, text, whether it is a violation)
    let cases: [(Rule, &str, &str, bool); 20] = [
        (sources::imports_run_one_way, "node/mesh/src/call/x.rs", "use crate::proxy::retry;", true),
        (sources::imports_run_one_way, "node/mesh/src/proxy/x.rs", "use crate::call::body;", false),
        (sources::imports_run_one_way, "backup/src/store/x.rs", "use crate::restore::plan;", true),
        (sources::imports_run_one_way, "backup/src/restore/plan.rs", "use super::{RestoreOptions, exact};", true),
        (sources::imports_run_one_way, "backup/src/restore/exact.rs", "use super::plan::topics;", false),
        (sources::routing_names_no_protocol, "node/mesh/src/x.rs", "use http::HeaderMap;", true),
        (sources::routing_names_no_protocol, "node/mesh/src/x.rs", "    let code = h2::Reason::CANCEL;", true),
        (sources::routing_names_no_protocol, "node/mesh/src/x.rs", "use weft_net::http2::hops;", true),
        (sources::routing_names_no_protocol, "node/mesh/src/lib.rs", "use protocols::http2::pool::Lease;", true),
        (sources::routing_names_no_protocol, "node/mesh/src/protocols/http2/x.rs", "use h2::Reason;", false),
        (sources::routing_names_no_protocol, "node/mesh/src/protocols/http1/x.rs", "use http::HeaderMap;", false),
        (
            sources::routing_names_no_protocol,
            "node/mesh/src/lib.rs",
            "pub use protocols::http2::pool::Http2Pool;",
            false,
        ),
        (sources::fixtures_stay_in_tests, "node/src/x.rs", "use weft_mesh::testing::view;", true),
        (sources::fixtures_stay_in_tests, "node/src/x.rs", "mod tests {\nuse weft_mesh::testing::view;", false),
        (sources::fixtures_stay_in_tests, "node/src/tests.rs", "use weft_mesh::testing::view;", false),
        (sources::unsafe_stays_in_its_file, "node/src/lib.rs", "unsafe { x() }", true),
        (sources::unsafe_stays_in_its_file, "node/src/lib.rs", "#![forbid(unsafe_code)]", false),
        (sources::unsafe_stays_in_its_file, "sim-tests/src/entropy.rs", "unsafe { x() }", false),
        (sources::file_has_summary, "node/src/x.rs", "use std::io;", true),
        (sources::file_has_summary, "node/src/x.rs", "//! A summary.", false),
    ];
    for (rule, path, text, is_violation) in cases {
        let violations = found(|violations| rule(&Source::new(path, text), violations));
        assert_eq!(!violations.is_empty(), is_violation, "{path}: {text}");
    }
}

#[test]
fn reports_long_files() {
    let source = |path: &str, lines: usize| Source::new(path, &"//! X.\n".repeat(lines));
    let file = |lines| found(|violations| sources::file_is_short(&source("node/src/x.rs", lines), violations));
    assert_eq!(file(FILE_LINES_MAX), [""; 0]);
    assert_eq!(file(701), ["node/src/x.rs:701: the file has 701 lines and the limit is 700; split it"]);
}

#[test]
fn reports_forbidden_dependencies() {
    assert_eq!(
        found(|violations| packages::state_machines_avoid_tokio("weft-cluster-base v0.1.0\nbytes v1.0.0", violations)),
        [""; 0]
    );
    let violations =
        found(|violations| packages::state_machines_avoid_tokio("weft-cluster-base v0.1.0\ntokio v1.0.0", violations));
    assert_eq!(violations, ["a crate in cluster/ depends on tokio v1.0.0"]);

    let crates = packages::workspace_members().expect("the workspace has a manifest");
    for (directory, dependency, is_allowed) in [
        ("node/mesh", "weft-broker", false),
        ("node/broker", "weft-mesh", false),
        ("node/control", "weft-mesh", true),
        ("node/frontends/http", "weft-frontend-grpc", false),
        ("node/frontends/http", "weft-broker", true),
        ("node/frontends/new", "weft-shard", false),
        ("node/new", "weft-host", true),
        ("node/new", "weft-control", false),
        ("node/storage", "weft-link", false),
        ("node/shard", "openraft", false),
        ("node/raft", "openraft", true),
        ("node", "weft-frontend-grpc", true),
    ] {
        let manifest = format!("[dependencies]\n{dependency}.workspace = true\n[dev-dependencies]\nweft-sim = \"1\"");
        let violations = found(|violations| {
            packages::dependencies_are_allowed(directory, &manifest, &crates, violations).expect("TOML")
        });
        assert_eq!(violations.is_empty(), is_allowed, "{directory} on {dependency}: {violations:?}");
    }
}

#[test]
fn reports_forbidden_licences_and_unexplained_duplicates() {
    let package = |name: &str, version: &str, licence: &str| Package {
        name: name.into(),
        version: version.into(),
        licence: licence.into(),
    };
    let packages = [package("a", "1.2.0", "MIT"), package("a", "0.9.1", "MIT"), package("b", "1.0.0", "GPL-3.0")];
    let deny = |skip: &str| format!("[licenses]\nallow = [\"MIT\"]\n[bans]\nskip = [{skip}]").parse().expect("TOML");
    let violations = found(|violations| packages::licences_are_allowed(&packages, &deny(""), violations));
    assert_eq!(violations, ["b has the licence \"GPL-3.0\", which deny.toml does not allow"]);
    // (skip entries in deny.toml, number of violations)
    for (skip, count) in [
        ("", 1),
        ("{ crate = \"a@0.9\", reason = \"b wants it\" }", 0),
        ("{ crate = \"a@0.9\", reason = \"\" }", 1),
        ("{ crate = \"a@0.9\", reason = \"b wants it\" }, { crate = \"b@1\", reason = \"it was two\" }", 1),
    ] {
        let violations = found(|violations| packages::duplicates_have_reasons(&packages, &deny(skip), violations));
        assert_eq!(violations.len(), count, "{skip}: {violations:?}");
    }
}

#[test]
fn reports_missing_bans_stale_architecture_and_local_paths() {
    let bans: String =
        crate::bans::METHODS.iter().chain(crate::bans::TYPES).map(|ban| format!("path = \"{ban}\"\n")).collect();
    assert_eq!(found(|violations| pages::bans_are_in_place("node", &bans, violations)), [""; 0]);
    let fewer = bans.replace("path = \"tokio::spawn\"", "");
    assert_eq!(
        found(|violations| pages::bans_are_in_place("node", &fewer, violations)),
        ["node/clippy.toml does not ban tokio::spawn"]
    );

    let map = |text: &str| {
        let crates = ["node".to_owned(), "node/shard".to_owned()];
        found(|violations| pages::architecture_lists_crates(text, |path| path != "gone/", &crates, violations))
    };
    assert_eq!(map("`node/` has `node/shard/`"), [""; 0]);
    assert_eq!(
        map("`node/` has `node/shard/` and `gone/`"),
        ["docs/ARCHITECTURE.md names the directory gone/, which does not exist"]
    );
    assert_eq!(map("`node/`"), ["docs/ARCHITECTURE.md does not list the crate `node/shard/`"]);

    let machine = |path: &str, text: &str| found(|violations| pages::names_no_local_path(path, text, violations)).len();
    assert_eq!(machine("README.md", "see /usr/share/weft"), 0);
    assert_eq!(machine("README.md", concat!("see /wo", "rk/weft")), 1);
    assert_eq!(machine("Cargo.lock", "source = \"a\"\nsource = \"b\"\nsource = \"a\""), 1);
    assert_eq!(machine(".cargo/config.toml", "[registries.mine]"), 1);
}

#[test]
fn reports_unlisted_pages_and_broken_links() {
    let check = |events: &str, summary: &str| {
        let pages = [
            ("README.md", "[events](docs/events.md#what-to-do-on-an-error)"),
            ("docs/SUMMARY.md", summary),
            ("docs/adr/001-shards.md", "[events](../events.md)"),
            ("docs/events.md", events),
        ];
        let pages: book::Pages = pages.map(|(path, text)| (path.to_owned(), text.to_owned())).into();
        found(|violations| {
            book::summary_lists_every_page(&pages, violations);
            book::links_resolve(&pages, |path| pages.contains_key(path) || path == "deploy/weft.toml", violations);
        })
    };
    let summary = "- [Events](events.md)\n  - [Shards](adr/001-shards.md)";
    let good = "# Events\n## What to do on an `error`?\n```\n[a](none.md)\n```\n`[b](none.md)` [c](#events) [d](https://x.y/z.md)";
    assert_eq!(check(good, summary), [""; 0]);
    assert_eq!(check(good, "- [Events](events.md)"), ["docs/adr/001-shards.md: docs/SUMMARY.md does not list it"]);
    assert_eq!(
        check(good, &format!("{summary}\n- [Again](events.md)")),
        ["docs/SUMMARY.md:3: events.md is listed twice"]
    );
    assert_eq!(check("# Events", summary), ["README.md:1: docs/events.md#what-to-do-on-an-error has no such heading"]);
    for (link, problem) in
        [("none.md", "does not exist"), ("#none", "has no such heading"), ("../deploy/weft.toml", "is outside")]
    {
        let violations = check(&format!("{good}\n[x]({link})"), summary);
        assert!(
            violations.len() == 1 && violations[0].starts_with(&format!("docs/events.md:7: {link} {problem}")),
            "{violations:?}"
        );
    }
}

#[test]
fn allows_licence_if_each_operand_has_an_allowed_alternative() {
    let allowed = ["MIT", "ISC", "MPL-2.0"];
    for good in ["MIT", "GPL-3.0 OR MIT", "(GPL-3.0/MIT) AND ISC", "MPL-2.0+"] {
        assert!(is_allowed(good, &allowed), "{good}");
    }
    for bad in ["", "GPL-3.0", "MIT AND GPL-3.0"] {
        assert!(!is_allowed(bad, &allowed), "{bad}");
    }
}
