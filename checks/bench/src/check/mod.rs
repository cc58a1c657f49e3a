//! Detects performance regressions by comparing the instruction counts of hot code paths with a baseline. Unlike
//! timings, the counts do not change on a busy machine.

mod callgrind;
pub(crate) mod pieces;

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_e2e::machine::in_ci;

pub(crate) use self::callgrind::Callgrind;
use crate::figure::Figure;
use crate::table;

/// The file with the baseline counts and the build conditions under which they were recorded.
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json");
/// The baseline's two sets of counts.
const TOTAL: &str = "instructions";
const OWN: &str = "instructions_without_system_libraries";
const HOW_TO_BLESS: &str = "record a new baseline with `cargo xtask bench check --bless`";
/// How far a piece may exceed its baseline.
const TOLERANCE_PERCENT: u64 = 5;
/// The exit code of a check that could not run on this machine.
const SKIPPED: u8 = 77;

/// The environment variables that affect code generation, with their values when this binary was built.
const SETTINGS: [(&str, Option<&str>); 5] = [
    ("CARGO_INCREMENTAL", option_env!("CARGO_INCREMENTAL")),
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", option_env!("CARGO_PROFILE_DEV_CODEGEN_UNITS")),
    ("CARGO_PROFILE_DEV_DEBUG", option_env!("CARGO_PROFILE_DEV_DEBUG")),
    ("CARGO_PROFILE_DEV_OPT_LEVEL", option_env!("CARGO_PROFILE_DEV_OPT_LEVEL")),
    ("RUSTFLAGS", option_env!("RUSTFLAGS")),
];

/// Instructions per iteration, by piece name.
type Counts = BTreeMap<String, u64>;

/// The counts of one run.
#[derive(Default)]
struct Measurement {
    total: Counts,
    /// Without the instructions of system libraries, which differ between distributions.
    own: Counts,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Record a new baseline.
    #[arg(long)]
    bless: bool,
    /// Run 10% more iterations than are accounted for, to verify that the check fails.
    #[arg(long = "break", value_parser = ["slower"], conflicts_with = "bless")]
    broken: Option<String>,
}

/// Counts instructions and compares them with the baseline. Prints JSON lines to stdout and a table to stderr.
///
/// # Errors
/// Fails if a piece exceeds its baseline or has none.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let callgrind = match Callgrind::find() {
        Ok(callgrind) => callgrind,
        Err(error) if args.bless => return Err(error),
        Err(error) => return skip(&format!("{error:#}"), HOW_TO_BLESS),
    };
    let here = conditions(&callgrind);
    let measured = callgrind.count(args.broken.is_some())?;
    if args.bless {
        let baseline = json!({"holds_for": here, TOTAL: measured.total, OWN: measured.own});
        fs::write(BASELINE, format!("{baseline:#}\n")).context("write the baseline")?;
        println!("{baseline:#}");
        return Ok(ExitCode::SUCCESS);
    }
    let baseline = fs::read_to_string(BASELINE).context("read the baseline")?;
    let mut baseline: Value = serde_json::from_str(&baseline).context("the baseline is JSON")?;
    let (section, counted) = match comparison(&baseline["holds_for"], &here) {
        Comparison::Total => (TOTAL, measured.total),
        Comparison::Own => {
            eprintln!("the baseline is for another C library or valgrind, so library calls are not compared");
            (OWN, measured.own)
        }
        Comparison::None(differences) => {
            return skip(&format!("the baseline is for another build: {differences}"), HOW_TO_BLESS);
        }
    };
    let blessed: Counts = serde_json::from_value(baseline[section].take())
        .with_context(|| format!("the baseline has no {section:?}; {HOW_TO_BLESS}"))?;
    print(&blessed, &counted);
    let failures = regressions(&blessed, &counted);
    if failures.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    failures.iter().for_each(|failure| eprintln!("FAILED: {failure}"));
    bail!("the instruction counts exceed the baseline; if that is intended, {HOW_TO_BLESS}")
}

/// Reports a check that cannot run here. In CI, that is an error.
pub(crate) fn skip(why: &str, remedy: &str) -> Result<ExitCode> {
    ensure!(!in_ci(), "cannot skip the check when CI=true: {why}; {remedy}");
    eprintln!("SKIPPED: {why}");
    Ok(ExitCode::from(SKIPPED))
}

/// Which counts are comparable with the baseline.
#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Total,
    /// Only the counts without system libraries.
    Own,
    /// None, because of these differences.
    None(String),
}

fn comparison(blessed: &Value, here: &Value) -> Comparison {
    let differing = here.as_object().into_iter().flatten().filter(|(name, value)| blessed[name.as_str()] != **value);
    let (system, build): (Vec<_>, Vec<_>) =
        differing.partition(|(name, _)| ["libc", "valgrind"].contains(&name.as_str()));
    if !build.is_empty() {
        let describe = |(name, value): (&String, &Value)| format!("{name} is {value}, not {}", blessed[name.as_str()]);
        return Comparison::None(build.into_iter().map(describe).collect::<Vec<_>>().join("; "));
    }
    if system.is_empty() { Comparison::Total } else { Comparison::Own }
}

/// Returns everything other than the code that affects the counts. This includes the CPU's features, by which the C
/// library picks its allocation and copy routines.
pub(crate) fn conditions(callgrind: &Callgrind) -> Value {
    let has_avx2 = fs::read_to_string("/proc/cpuinfo").is_ok_and(|flags| flags.contains(" avx2"));
    let mut conditions = json!({
        "architecture": format!("{}{}", std::env::consts::ARCH, if has_avx2 { " with AVX2" } else { "" }),
        "libc": stdout_of(Command::new("getconf").arg("GNU_LIBC_VERSION")),
        "profile": if cfg!(debug_assertions) { "dev" } else { "release" },
        "rustc": stdout_of(Command::new("rustc").arg("--version")),
        "valgrind": callgrind.version(),
    });
    for (name, value) in SETTINGS {
        conditions[name] = json!(value.unwrap_or("not set"));
    }
    conditions
}

/// Returns a command's trimmed stdout, or `None` if the command fails.
fn stdout_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns a message for each piece that exceeds the tolerance, or that is missing from either set of counts.
fn regressions(blessed: &Counts, counted: &Counts) -> Vec<String> {
    let judge = |(name, count): (&String, &u64)| match blessed.get(name) {
        None => Some(format!("{name} has no baseline")),
        Some(before) if count * 100 > before * (100 + TOLERANCE_PERCENT) => {
            Some(format!("{name} takes {count} instructions, up from {before}"))
        }
        Some(_) => None,
    };
    let gone = blessed.keys().filter(|name| !counted.contains_key(*name)).map(|name| format!("{name} was not counted"));
    counted.iter().filter_map(judge).chain(gone).collect()
}

fn print(blessed: &Counts, counted: &Counts) {
    let mut figures = Vec::new();
    for (name, count) in counted {
        let mut figure = Figure::new(name);
        figure.count("instructions", *count);
        if let Some(before) = blessed.get(name) {
            figure.count("baseline", *before);
            figure.set("percent", 100.0 * *count as f64 / *before as f64);
            if count * 100 < before * (100 - TOLERANCE_PERCENT) {
                eprintln!("{name} is below its baseline; run with `--bless` to record the improvement");
            }
        }
        println!("{}", figure.to_json());
        figures.push(figure);
    }
    table::print(&figures, &[("instructions", "instructions"), ("baseline", "baseline"), ("% of baseline", "percent")]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fails_above_five_percent_over_baseline() {
        let check = |counted: &[(&str, u64)]| {
            let counted = counted.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
            regressions(&Counts::from([("apply".to_owned(), 1_000)]), &counted)
        };
        assert!(check(&[("apply", 1_050)]).is_empty());
        assert!(check(&[("apply", 10)]).is_empty());
        assert_eq!(check(&[("apply", 1_051)]), ["apply takes 1051 instructions, up from 1000"]);
        assert_eq!(check(&[("choose", 1)]), ["choose has no baseline", "apply was not counted"]);
    }

    #[test]
    fn another_c_library_narrows_the_comparison_and_another_compiler_prevents_it() {
        let blessed = json!({"rustc": "1.95", "libc": "glibc 2.36"});
        assert_eq!(comparison(&blessed, &blessed), Comparison::Total);
        assert_eq!(comparison(&blessed, &json!({"rustc": "1.95", "libc": "glibc 2.39"})), Comparison::Own);
        let differences = r#"rustc is "1.96", not "1.95""#.to_owned();
        assert_eq!(
            comparison(&blessed, &json!({"rustc": "1.96", "libc": "glibc 2.39"})),
            Comparison::None(differences)
        );
    }
}
