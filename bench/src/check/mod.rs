//! The guard against slower code: instructions of the pure hot pieces, against a baseline. Unlike times, they are the same on a
//! busy machine.

mod callgrind;
pub(crate) mod pieces;

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_e2e::machine::in_ci;

use self::callgrind::Callgrind;
use crate::figure::Figure;
use crate::table;

/// The counts that were blessed, and what they hold for.
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json");
/// The baseline's two sets of counts.
const TOTAL: &str = "instructions";
const OWN: &str = "instructions_without_system_libraries";
const HOW_TO_BLESS: &str =
    "record a new baseline with `.ci/run --only 'build binaries' && target/debug/weft-bench check --bless`";
/// How many more instructions than its baseline a piece may take.
const TOLERANCE_PERCENT: u64 = 5;
/// The exit code of a check that could not run on this machine.
const SKIPPED: u8 = 77;

/// The variables that change how code is built, as they were when this was.
const SETTINGS: [(&str, Option<&str>); 5] = [
    ("CARGO_INCREMENTAL", option_env!("CARGO_INCREMENTAL")),
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", option_env!("CARGO_PROFILE_DEV_CODEGEN_UNITS")),
    ("CARGO_PROFILE_DEV_DEBUG", option_env!("CARGO_PROFILE_DEV_DEBUG")),
    ("CARGO_PROFILE_DEV_OPT_LEVEL", option_env!("CARGO_PROFILE_DEV_OPT_LEVEL")),
    ("RUSTFLAGS", option_env!("RUSTFLAGS")),
];

/// Instructions of one turn, by the names of the pieces.
type Counts = BTreeMap<String, u64>;

/// The counts of one run.
#[derive(Default)]
struct Measurement {
    total: Counts,
    /// Without the instructions of system libraries, which differ between distributions.
    own: Counts,
}

/// What the command line says.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Writes the baseline anew.
    #[arg(long)]
    bless: bool,
    /// Has each piece do a tenth more than is counted for it: the check must fail.
    #[arg(long = "break", value_parser = ["slower"], conflicts_with = "bless")]
    broken: Option<String>,
}

/// Counts, and compares with the baseline: a line of JSON for each piece on stdout, then a table on stderr.
///
/// # Errors
/// A piece has become dearer, or has no baseline.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let callgrind = match Callgrind::find() {
        Ok(callgrind) => callgrind,
        Err(error) if args.bless => return Err(error),
        Err(error) => return skip(&format!("{error:#}")),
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
        Comparison::None(differences) => return skip(&format!("the baseline is for another build: {differences}")),
    };
    let blessed: Counts = serde_json::from_value(baseline[section].take())
        .with_context(|| format!("the baseline has no {section:?}; {HOW_TO_BLESS}"))?;
    print(&blessed, &counted);
    let failures = dearer(&blessed, &counted);
    if failures.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    failures.iter().for_each(|failure| eprintln!("FAILED: {failure}"));
    bail!("the instruction counts exceed the baseline; if that is intended, {HOW_TO_BLESS}")
}

fn skip(why: &str) -> Result<ExitCode> {
    ensure!(!in_ci(), "cannot skip the check when CI=true: {why}; {HOW_TO_BLESS}");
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

/// All that counts depend on beside the code. The C library allocates and copies, by the instructions that it finds.
fn conditions(callgrind: &Callgrind) -> Value {
    let has_avx2 = fs::read_to_string("/proc/cpuinfo").is_ok_and(|flags| flags.contains(" avx2"));
    let mut conditions = json!({
        "architecture": format!("{}{}", std::env::consts::ARCH, if has_avx2 { " with AVX2" } else { "" }),
        "libc": said(Command::new("getconf").arg("GNU_LIBC_VERSION")),
        "profile": if cfg!(debug_assertions) { "dev" } else { "release" },
        "rustc": said(Command::new("rustc").arg("--version")),
        "valgrind": callgrind.version(),
    });
    for (name, value) in SETTINGS {
        conditions[name] = json!(value.unwrap_or("not set"));
    }
    conditions
}

/// What a program prints, if it runs and ends well.
fn said(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A sentence for each piece that is past the tolerance, or on one side alone.
fn dearer(blessed: &Counts, counted: &Counts) -> Vec<String> {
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
                eprintln!("{name} has become cheaper: `--bless` keeps it so");
            }
        }
        println!("{}", figure.to_json());
        figures.push(figure);
    }
    table::print(&figures, &[("instructions", "instructions"), ("baseline", "baseline"), ("percent of it", "percent")]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_than_five_percent_fail() {
        let check = |counted: &[(&str, u64)]| {
            let counted = counted.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
            dearer(&Counts::from([("apply".to_owned(), 1_000)]), &counted)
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
