//! Which stages of `proof` run again after a change, and what the record keeps.

use super::*;
use crate::stages::plan::tests::assert_well_formed;
use crate::stages::summary::Outcome;

fn stages() -> Vec<Stage> {
    plan::stages(0, 15).expect("the scenarios are listed")
}

fn named(name: &str) -> Stage {
    stages().into_iter().find(|stage| stage.name == name).expect("the stage exists")
}

fn tree(files: &[(&str, &str)]) -> TreeSnapshot {
    let files = files.iter().map(|(path, digest)| ((*path).to_owned(), (*digest).to_owned())).collect();
    TreeSnapshot { files, uncommitted: Default::default(), environment: String::new() }
}

fn record() -> Result<(PassRecord, tempfile::TempDir)> {
    let directory = tempfile::tempdir()?;
    Ok((PassRecord::open(Workspace::load()?, directory.path().join("record"))?, directory))
}

#[test]
fn the_plan_is_well_formed() -> Result<()> {
    assert_well_formed(&stages())
}

#[test]
fn the_nightly_jobs_run_every_stage() -> Result<()> {
    let workflow = fs::read_to_string(crate::commands::root().join(".github/workflows/nightly.yml"))?;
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
        ("previous releases", false, &["previous releases"][..]),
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
        ("node/shard/src/lib.rs", &["e2e mesh", "e2e command-line", "sim seeds", "release"][..]),
        ("Cargo.lock", &["e2e mesh", "e2e command-line", "sim seeds", "release"]),
        ("cli/src/main.rs", &["e2e mesh", "e2e command-line", "release"]),
        ("e2e/src/mesh/traffic.rs", &["e2e mesh", "e2e mesh break split"]),
        ("e2e/src/report.rs", &["e2e mesh", "e2e mesh break split", "e2e command-line"]),
        ("e2e/src/upgrade.rs", &[]),
        ("docs/start/overview.md", &["e2e command-line", "book"]),
        ("sim-tests/tests/sim/work.rs", &[]),
        ("CHANGELOG.md", &[]),
    ] {
        let hash = |digest, name| tree(&[(file, digest)]).hash(&workspace, &named(name));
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
        ("e2e limits --only roles", "e2e/src/limits/mod.rs", true),
        ("e2e flood-long", "e2e/src/faults/flood.rs", true),
        ("e2e chart", "e2e/src/kubernetes/chart.rs", true),
        ("e2e flood-long", "e2e/src/limits/mod.rs", false),
    ] {
        let hash = |digest| tree(&[(file, digest)]).hash(&workspace, &named(stage));
        assert_eq!(hash("old") != hash("new"), is_input, "{stage}, {file}");
    }
    Ok(())
}

#[test]
fn other_seeds_and_an_uncommitted_install_do_not_count() -> Result<()> {
    let workspace = Workspace::load()?;
    let committed = tree(&[("cli/src/main.rs", "a")]);
    let other_seeds = plan::stages(500, 15)?.into_iter().find(|stage| stage.name == "sim seeds").context("no seeds")?;
    assert_ne!(committed.hash(&workspace, &named("sim seeds")), committed.hash(&workspace, &other_seeds));

    let edited =
        TreeSnapshot { uncommitted: ["cli/src/main.rs".to_owned()].into(), ..tree(&[("cli/src/main.rs", "a")]) };
    assert_ne!(committed.hash(&workspace, &named("install")), edited.hash(&workspace, &named("install")));
    assert_eq!(committed.hash(&workspace, &named("release")), edited.hash(&workspace, &named("release")));
    Ok(())
}

#[test]
fn only_a_pass_on_unchanged_inputs_is_recorded_and_a_failure_withdraws_it() -> Result<()> {
    let (record, _directory) = record()?;
    let stage = named("book");
    let old = tree(&[("docs/a.md", "old")]);
    let new = tree(&[("docs/a.md", "new")]);

    record.update(&stage, &Outcome::Passed, &old, &new)?;
    record.update(&stage, &Outcome::Skipped("no mdbook".into()), &old, &old)?;
    assert!(!record.has_passed(&old, &stage) && !record.has_passed(&new, &stage));

    record.update(&stage, &Outcome::Passed, &old, &old)?;
    assert!(record.has_passed(&old, &stage) && !record.has_passed(&new, &stage));
    let stages = [named("build binaries"), stage.clone(), named("release")];
    assert_eq!(
        record.report(&old, &stages),
        "\n1 of 2 stages of proof have not passed on the current code:\n  release\n"
    );

    record.update(&stage, &Outcome::Failed("exit status 1".into()), &old, &old)?;
    assert!(!record.has_passed(&old, &stage));
    Ok(())
}

#[test]
fn exported_passes_count_on_another_machine_only_for_the_same_inputs() -> Result<()> {
    let (here, _here) = record()?;
    let (there, _there) = record()?;
    let stages = [named("book"), named("release")];
    let code = tree(&[("docs/a.md", "old")]);
    here.update(&stages[0], &Outcome::Passed, &code, &code)?;
    let exported = here.export(&code, &stages);

    let error = there.import(&format!("{exported}../book\n")).expect_err("the second line has no hash");
    assert!(error.to_string().starts_with("line 2 "), "{error}");
    assert!(!there.has_passed(&code, &stages[0]));

    there.import(&format!("\u{feff}{}\r\n", exported.replace('\n', "\r\n")))?;
    assert_eq!(stages.each_ref().map(|stage| there.has_passed(&code, stage)), [true, false]);
    assert!(!there.has_passed(&tree(&[("docs/a.md", "new")]), &stages[0]));
    Ok(())
}

#[test]
fn an_imported_pass_does_not_replace_a_local_failure() -> Result<()> {
    let (record, _directory) = record()?;
    let stages = [named("book")];
    let code = tree(&[("docs/a.md", "old")]);
    record.update(&stages[0], &Outcome::Passed, &code, &code)?;
    let exported = record.export(&code, &stages);

    record.update(&stages[0], &Outcome::Failed("exit status 1".into()), &code, &code)?;
    record.import(&exported)?;
    assert!(!record.has_passed(&code, &stages[0]));

    record.update(&stages[0], &Outcome::Passed, &code, &code)?;
    assert!(record.has_passed(&code, &stages[0]));
    Ok(())
}
