//! Which stages of `proof` run again after a change, and what the record keeps.

use std::sync::LazyLock;

use super::*;
use crate::stages::plan::tests::assert_well_formed;
use crate::stages::summary::{Outcome, StageResult};

fn options() -> PlanOptions {
    PlanOptions {
        first_seed: 0,
        seed_minutes: 15,
        releases: 4,
        has_own_binary: false,
        changed: None,
        named: Vec::new(),
    }
}

fn stages() -> Vec<Stage> {
    static STAGES: LazyLock<Vec<Stage>> = LazyLock::new(|| plan::stages(&options()).expect("the scenarios are listed"));
    STAGES.clone()
}

fn named(name: &str) -> Stage {
    stages().into_iter().find(|stage| stage.name == name).expect("the stage exists")
}

fn tree(files: &[(&str, &str)]) -> TreeSnapshot {
    let files = files.iter().map(|(path, digest)| ((*path).to_owned(), (*digest).to_owned())).collect();
    TreeSnapshot { files, commit: "c0ffee0123".into(), uncommitted: Default::default(), environment: String::new() }
}

fn progress(directory: &tempfile::TempDir) -> Result<ProofProgress> {
    let mut record = ProofRecord::open(directory.path().join("record"))?;
    if record.candidate().is_none() {
        record.freeze("aa")?;
    }
    Ok(ProofProgress { workspace: Workspace::load()?, record, distribution_stamp: directory.path().join("stamp") })
}

fn result(outcome: Outcome, seconds: u64) -> StageResult {
    StageResult { elapsed: Duration::from_secs(seconds), ..StageResult::not_run("", outcome) }
}

fn passed() -> StageResult {
    result(Outcome::Passed, 7)
}

fn failed() -> StageResult {
    result(Outcome::Failed("exit status 1".into()), 1)
}

#[test]
fn the_plan_is_well_formed() -> Result<()> {
    assert_well_formed(&stages())
}

#[test]
fn the_nightly_jobs_run_every_stage() -> Result<()> {
    let workflow = fs::read_to_string(crate::commands::root().join(".github/workflows/nightly.yml"))?;
    assert!(workflow.contains("cargo xtask proof --all "));
    let all = stages();
    let mut missing: Vec<&str> = all.iter().map(|stage| stage.name.as_str()).collect();
    for options in workflow.lines().filter_map(|line| line.trim().strip_prefix("stages: ")) {
        let parser = <RunArgs as clap::Args>::augment_args(clap::Command::new("proof").no_binary_name(true));
        let job: RunArgs = clap::FromArgMatches::from_arg_matches(&parser.try_get_matches_from(options.split(' '))?)?;
        let selected = select_open(all.clone(), &job.only, &job.exclude, |_| true)?;
        missing.retain(|name| selected.iter().all(|stage| stage.name != *name));
    }
    assert!(missing.is_empty(), "no job runs {missing:?}");
    Ok(())
}

#[test]
fn a_build_runs_if_it_is_named_or_an_open_stage_needs_it() -> Result<()> {
    for (only, is_open, expected) in [
        ("build binaries", false, &["build binaries"][..]),
        ("sdk", false, &[]),
        ("sim determinism", false, &[]),
        ("sim determinism", true, &["build binaries", "sim determinism"]),
    ] {
        let selected = select_open(stages(), &[only.to_owned()], &[], |_| is_open)?;
        assert_eq!(selected.iter().map(|stage| &stage.name).collect::<Vec<_>>(), expected, "{only}");
    }
    Ok(())
}

#[test]
fn a_change_invalidates_only_the_stages_that_depend_on_it() -> Result<()> {
    let workspace = Workspace::load()?;
    let names = ["e2e mesh", "e2e mesh break split", "e2e command-line", "sim seeds", "release", "book"];
    for (file, expected) in [
        ("node/shard/src/lib.rs", &["sim seeds", "release"][..]),
        ("node/mesh/src/lib.rs", &["e2e mesh", "release"]),
        ("checks/e2e/python/mesh_server.py", &["e2e mesh", "e2e mesh break split", "e2e command-line"]),
        ("Cargo.lock", &["e2e mesh", "e2e command-line", "sim seeds", "release"]),
        ("cli/src/main.rs", &["e2e command-line", "release"]),
        ("checks/e2e/src/mesh/traffic.rs", &["e2e mesh", "e2e mesh break split"]),
        ("checks/e2e/src/report.rs", &["e2e mesh", "e2e command-line"]),
        ("checks/e2e/src/upgrade.rs", &[]),
        ("docs/start/overview.md", &["e2e command-line", "book"]),
        ("sim-tests/tests/sim/work.rs", &[]),
        ("CHANGELOG.md", &[]),
    ] {
        let hash = |digest, name| tree(&[(file, digest)]).hash(&workspace, &named(name), "aa");
        let invalidated: Vec<&str> = names.into_iter().filter(|name| hash("old", name) != hash("new", name)).collect();
        assert_eq!(invalidated, expected, "{file}");
    }
    Ok(())
}

#[test]
fn a_check_depends_on_the_other_checks_that_it_uses() -> Result<()> {
    let workspace = Workspace::load()?;
    for (stage, file, is_input) in [
        ("sim scenarios combinations", "sim-tests/tests/sim/combinations/events.rs", true),
        ("sim scenarios combinations", "sim-tests/tests/sim/dead_letters.rs", true),
        ("sim scenarios dead_letters", "sim-tests/tests/sim/combinations/events.rs", false),
        ("e2e limits --only roles", "checks/e2e/src/limits/mod.rs", true),
        ("e2e flood-long", "checks/e2e/src/faults/flood.rs", true),
        ("e2e chart", "checks/e2e/src/kubernetes/chart.rs", true),
        ("e2e flood-long", "checks/e2e/src/limits/mod.rs", false),
    ] {
        let hash = |digest| tree(&[(file, digest)]).hash(&workspace, &named(stage), "aa");
        assert_eq!(hash("old") != hash("new"), is_input, "{stage}, {file}");
    }
    Ok(())
}

#[test]
fn other_seeds_and_an_uncommitted_install_do_not_count() -> Result<()> {
    let workspace = Workspace::load()?;
    let committed = tree(&[("Cargo.lock", "a")]);
    let other_seeds = plan::stages(&PlanOptions { first_seed: 500, ..options() })?
        .into_iter()
        .find(|stage| stage.name == "sim seeds")
        .context("no seeds")?;
    assert_ne!(committed.hash(&workspace, &named("sim seeds"), "aa"), committed.hash(&workspace, &other_seeds, "aa"));

    let edited = TreeSnapshot { uncommitted: ["Cargo.lock".to_owned()].into(), ..tree(&[("Cargo.lock", "a")]) };
    assert_ne!(
        committed.hash(&workspace, &named("install quick"), "aa"),
        edited.hash(&workspace, &named("install quick"), "aa")
    );
    assert_eq!(committed.hash(&workspace, &named("release"), "aa"), edited.hash(&workspace, &named("release"), "aa"));
    Ok(())
}

#[test]
fn checks_of_the_product_use_the_distribution_binary() {
    let is_check =
        |stage: &Stage| stage.is_selected(&["e2e".into(), "system".into()], &[]) && stage.expected_failure.is_none();
    for stage in stages().into_iter().filter(is_check) {
        let uses_it = stage.variables.iter().any(|(name, path)| *name == "WEFT_BIN" && path.ends_with("dist/weft"));
        assert!(uses_it && stage.needs.contains(&plan::RELEASE), "{}", stage.name);
    }
}

#[test]
fn an_extended_stage_runs_if_its_files_changed_or_it_is_named() -> Result<()> {
    for (name, file) in [
        ("e2e mesh break split", "checks/e2e/src/mesh/traffic.rs"),
        ("e2e kafka break commit", "checks/e2e/kafka/ci.sh"),
        ("e2e limits --only shards", "cluster/registry/src/registry/limits.rs"),
        ("system release 3 upgrade", "node/link/src/hello.rs"),
        ("reproducible image", "deploy/Dockerfile"),
    ] {
        assert!(crate::commands::root().join(file).exists(), "{file}");
        let is_planned = |file: &str, named: &str| -> Result<bool> {
            let options = PlanOptions { changed: Some(vec![file.into()]), named: vec![named.into()], ..options() };
            let stages = plan::stages(&options)?;
            assert_well_formed(&stages)?;
            Ok(stages.iter().any(|stage| stage.name == name))
        };
        assert!(!is_planned("node/shard/src/lib.rs", "e2e")?, "{name}");
        assert!(is_planned(file, "")? && is_planned("README.md", name)?, "{name}");
    }
    Ok(())
}

#[test]
fn only_a_pass_on_unchanged_inputs_is_recorded_and_a_failure_withdraws_it() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut proof = progress(&directory)?;
    let stage = named("book");
    let old = tree(&[("docs/a.md", "old")]);
    let new = tree(&[("docs/a.md", "new")]);

    proof.update(&stage, &passed(), &old, &new)?;
    proof.update(&stage, &result(Outcome::Skipped("no mdbook".into()), 0), &old, &old)?;
    assert!(proof.pass(&old, &stage).is_none() && proof.pass(&new, &stage).is_none());

    proof.update(&stage, &passed(), &old, &old)?;
    assert!(proof.pass(&new, &stage).is_none());
    assert_eq!(
        progress(&directory)?.report(&old, &[named("build binaries"), stage.clone(), named("release")]),
        "\n1 of 2 stages have passed for candidate aa\n  c0ffee01           7 s  book\nnot passed:\n  release\n"
    );

    proof.update(&stage, &failed(), &old, &old)?;
    assert!(proof.pass(&old, &stage).is_none());
    Ok(())
}

#[test]
fn a_new_candidate_reopens_the_checks_of_the_product_but_not_their_faults() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut proof = progress(&directory)?;
    let stages = ["e2e mesh", "sim seeds", "e2e mesh break split"].map(named);
    let code = tree(&[]);
    for stage in &stages {
        proof.update(stage, &passed(), &code, &code)?;
    }
    proof.record.freeze("bb")?;
    assert_eq!(stages.map(|stage| proof.pass(&code, &stage).is_some()), [false, false, true]);
    Ok(())
}

#[test]
fn the_distribution_binary_is_built_again_only_if_it_is_stale_or_missing() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut proof = progress(&directory)?;
    let [old, new] = ["old", "new"].map(|digest| tree(&[("node/shard/src/lib.rs", digest)]));
    proof.update(&named("release"), &passed(), &old, &old)?;
    proof.update(&named("release"), &passed(), &new, &new)?;
    let is_built = |code| {
        let mut stages = ["release", "e2e mesh"].map(named);
        proof.reuse_distribution(code, &mut stages);
        stages[1].needs.contains(&plan::RELEASE)
    };
    assert!(is_built(&old) && !is_built(&new));
    fs::remove_file(&proof.distribution_stamp)?;
    assert!(is_built(&new));
    Ok(())
}

#[test]
fn stages_that_failed_or_are_short_run_first() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut proof = progress(&directory)?;
    let code = tree(&[]);
    let slow = || result(Outcome::Passed, 600);
    let history = [
        ("e2e work", slow()),
        ("e2e mesh", failed()),
        ("e2e mesh", slow()),
        ("e2e tls", passed()),
        ("e2e json", failed()),
    ];
    for (name, result) in &history {
        proof.update(&named(name), result, &code, &code)?;
    }

    let mut stages = stages();
    proof.prioritise(&mut stages);
    assert_well_formed(&stages)?;
    stages.retain(|stage| history.iter().any(|(name, _)| *name == stage.name));
    assert_eq!(Vec::from_iter(stages.iter().map(|stage| &stage.name)), ["e2e json", "e2e tls", "e2e mesh", "e2e work"]);
    Ok(())
}

#[test]
fn exported_passes_count_elsewhere_for_the_same_inputs_and_replace_no_failure() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut here = progress(&directory)?;
    let stages = [named("e2e command-line"), named("release")];
    let code = tree(&[("docs/a.md", "old")]);
    here.record.freeze("bb")?;
    here.update(&stages[0], &passed(), &code, &code)?;
    let exported = here.record.export(stages.iter().filter_map(|stage| here.hash(&code, stage)));

    for ending in ["\n", "\r\n", "\r"] {
        let directory = tempfile::tempdir()?;
        let mut there = progress(&directory)?;
        let error = there.record.import(&format!("{exported}../book\n")).expect_err("the third line has no hash");
        assert!(error.to_string().starts_with("line 3 "), "{error}");
        assert_eq!(there.record.candidate(), Some("aa"));

        there.record.import(&format!("\u{feff}{exported}\n").replace('\n', ending))?;
        assert_eq!(stages.each_ref().map(|stage| there.pass(&code, stage).is_some()), [true, false]);
        assert!(there.pass(&tree(&[("docs/a.md", "new")]), &stages[0]).is_none());
    }

    here.update(&stages[0], &failed(), &code, &code)?;
    here.record.import(&exported)?;
    assert!(here.pass(&code, &stages[0]).is_none());
    Ok(())
}
