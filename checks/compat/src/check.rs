//! Checks a binary, and the sources in this repository, against every recorded release.

use std::fs;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};

use crate::facts::{Facts, json_fields, require_all};
use crate::node::{Node, Sandbox};
use crate::release::{self, Release, repository};
use crate::scenario::{self, Scenario};
use crate::{
    block_on, configuration, descriptors, endpoints, flags, kafka, large_frames, observe, past, peer, sdk_programs,
    upgraded,
};

/// The name and the result of each part of the check.
pub(crate) type Results = Vec<(&'static str, Result<()>)>;

/// Prints one line per release and part. Returns whether all passed.
pub(crate) fn run(binary: &Path) -> Result<bool> {
    let releases = Release::all()?;
    ensure!(!releases.is_empty(), "checks/compat/releases is empty");
    scenario::serve_mock_instance()?;
    let mut tally = Tally::default();
    std::thread::scope(|scope| {
        // The parts mostly wait for nodes, so they run concurrently.
        let groups = [check_interfaces, check_stored_data, check_before_finalizing, check_after_finalizing, check_past];
        let threads: Vec<_> = releases
            .iter()
            .flat_map(|release| groups.map(|group| (*release, scope.spawn(move || group(binary, *release)))))
            .collect();
        for (release, thread) in threads {
            tally.print(release, thread.join().unwrap_or_else(|_| Err(anyhow!("the check panicked"))));
        }
    });
    let Tally { passed, failed } = tally;
    println!("compatibility with {} releases: {passed} parts ok, {failed} broken", releases.len());
    Ok(failed == 0)
}

/// Like [`run`], for the past that the binary `released` writes.
pub(crate) fn run_past(binary: &Path, released: &Path, release: Release) -> bool {
    let mut tally = Tally::default();
    if release.has_kafka() {
        tally.print(release, past::check(binary, Some(released), release));
    }
    tally.failed == 0
}

/// The numbers of parts.
#[derive(Default)]
struct Tally {
    passed: u32,
    failed: u32,
}

impl Tally {
    fn print(&mut self, Release(number): Release, results: Result<Results>) {
        for (part, result) in results.unwrap_or_else(|error| vec![("setup", Err(error))]) {
            match result {
                Ok(()) => {
                    self.passed += 1;
                    println!("ok     release {number}: {part}");
                }
                Err(error) => {
                    self.failed += 1;
                    println!("FAILED release {number}: {part}: {error:#}");
                }
            }
        }
    }
}

fn check_past(binary: &Path, release: Release) -> Result<Results> {
    if release.has_kafka() { past::check(binary, None, release) } else { Ok(Vec::new()) }
}

fn compare(release: Release, file: &str, observed: Result<Facts>) -> Result<()> {
    require_all(&release.read_facts(file)?, &observed?)
}

fn check_interfaces(binary: &Path, release: Release) -> Result<Results> {
    let sandbox = Sandbox::new(binary)?;
    let accepted = flags::accepted(&sandbox, &release.read_facts(release::FLAGS)?);
    let released_descriptors = descriptors::facts(&fs::read(release.path(release::DESCRIPTORS))?)?;
    let current_descriptors = descriptors::facts(&descriptors::compile(&repository())?)?;
    let peer_messages = release.read_facts(release::PEER_MESSAGES)?;
    let mut results = vec![
        ("commands and flags", compare(release, release::FLAGS, accepted)),
        ("configuration file", configuration::check_file(&sandbox, &release.path(release::CONFIGURATION))),
        ("configuration keys", configuration::check_keys(&sandbox, &release.read_facts(release::KEYS)?)),
        ("protobuf descriptors", require_all(&released_descriptors, &current_descriptors)),
        ("peer messages", peer::check_decoding(&peer_messages)),
        ("gossip", peer::check_gossip(&sandbox, &peer_messages)),
    ];
    // Release 1 has no golden files.
    if release.0 > 1 {
        results.push((
            "golden bytes",
            compare(release, release::GOLDEN_BYTES, peer::golden_bytes(&repository().join(peer::GOLDEN_DIRECTORY))),
        ));
    }
    Ok(results)
}

fn check_stored_data(binary: &Path, release: Release) -> Result<Results> {
    let scenario = Scenario::parse(&release.read(release::SCENARIO)?, release)?;
    let opened = observe::opened_data(binary, release, &scenario);
    let mut results = vec![("data directory", compare(release, release::DATA_EXPECTED, opened))];
    if release.has_backup() {
        let restored = observe::restored_backup(binary, release, &scenario);
        let expected = expected_after_restore(release)?;
        results.push(("backup", restored.and_then(|restored| require_all(&expected, &restored))));
    }
    Ok(results)
}

/// Release 3 lost the routes of HTTP services in a restore, and so recorded an incomplete export. The services must instead equal those
/// of the cluster that was backed up. Its delayed event is stored only after the restore, so it gets an offset of the new history.
fn expected_after_restore(release: Release) -> Result<Facts> {
    let is_services = |line: &String| line.starts_with("export services | ");
    let mut expected = release.read_facts(release::BACKUP_EXPECTED)?;
    if release.0 == 3 {
        expected.retain(|line| !is_services(line) && line != "subscribe alarms | [0].offset = 0");
        expected.extend(release.read_facts(release::DATA_EXPECTED)?.into_iter().filter(is_services));
    }
    Ok(expected)
}

fn run_sdk_program(node: &Node, release: Release) -> Result<()> {
    block_on(async { sdk_programs::run(release.0, &node.client_address).await.map_err(|error| anyhow!("{error}")) })
}

/// Runs the release's recorded commands, and then those that were found to work on it later.
fn run_commands(node: &Node, release: Release) -> Result<()> {
    let recorded = Scenario::parse(&release.read(release::SCENARIO)?, release)?;
    compare(release, release::JSON_FIELDS, observe::scenario_fields(node, &recorded))?;
    let regressions =
        Scenario::parse(&fs::read_to_string(repository().join("checks/compat/regressions.txt"))?, release)?;
    regressions.run(&["accepted"], node, json_fields).map(drop)
}

fn check_before_finalizing(binary: &Path, release: Release) -> Result<Results> {
    let sandbox = Sandbox::new(binary)?;
    let node = upgraded::start(&sandbox, release)?;
    let mut results = vec![
        ("commands before finalizing", run_commands(&node, release)),
        ("SDK program before finalizing", run_sdk_program(&node, release)),
    ];
    if release.has_kafka() {
        let versions = compare(release, release::KAFKA_VERSIONS, kafka::api_versions(&node));
        results.push(("Kafka API versions before finalizing", versions));
    }
    Ok(results)
}

fn check_after_finalizing(binary: &Path, release: Release) -> Result<Results> {
    let sandbox = Sandbox::new(binary)?;
    let node = upgraded::start(&sandbox, release)?;
    node.cli(&["cluster", "upgrade", "finalize"])?;
    let server = &node.client_address;
    let mut results = vec![
        ("commands", run_commands(&node, release)),
        ("routes", compare(release, release::ROUTES, endpoints::routes(&node))),
        ("metrics", compare(release, release::METRICS, endpoints::metrics(&node))),
        ("SDK program", run_sdk_program(&node, release)),
    ];
    if release.has_kafka() {
        results.push(("Kafka API versions", compare(release, release::KAFKA_VERSIONS, kafka::api_versions(&node))));
    }
    if release.0 == 1 {
        results.push(("large frames", block_on(large_frames::check(server))));
    }
    Ok(results)
}
