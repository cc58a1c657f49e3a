//! The guard against slower code: instructions of the pure hot pieces, against a baseline. Unlike times, they are the same on a
//! busy machine.

mod callgrind;
pub(crate) mod pieces;

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use self::callgrind::Callgrind;
use crate::figure::Figure;
use crate::table;

/// The counts that were blessed, and what they hold for.
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json");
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
        Err(error) => return Ok(skip(&format!("{error:#}"))),
    };
    let here = conditions(&callgrind);
    if args.bless {
        let baseline = json!({"holds_for": here, "instructions": callgrind.count(false)?});
        fs::write(BASELINE, format!("{baseline:#}\n")).context("write the baseline")?;
        println!("{baseline:#}");
        return Ok(ExitCode::SUCCESS);
    }
    let baseline = fs::read_to_string(BASELINE).context("read the baseline")?;
    let mut baseline: Value = serde_json::from_str(&baseline).context("the baseline is JSON")?;
    let differences = differences(&baseline["holds_for"], &here);
    if !differences.is_empty() {
        return Ok(skip(&format!("the baseline is for another build: {}", differences.join("; "))));
    }
    let blessed: Counts = serde_json::from_value(baseline["instructions"].take()).context("the baseline's counts")?;
    let counted = callgrind.count(args.broken.is_some())?;
    print(&blessed, &counted);
    let dearer = dearer(&blessed, &counted);
    ensure!(dearer.is_empty(), "{}. If that is meant: `cargo xtask bench check --bless`", dearer.join("; "));
    Ok(ExitCode::SUCCESS)
}

fn skip(why: &str) -> ExitCode {
    eprintln!("SKIPPED: {why}");
    ExitCode::from(SKIPPED)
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

/// A sentence for each condition that is not as it was for the baseline.
fn differences(blessed: &Value, here: &Value) -> Vec<String> {
    let other = here.as_object().into_iter().flatten().filter(|(name, value)| blessed[name.as_str()] != **value);
    other.map(|(name, value)| format!("{name} is {value} here and {} there", blessed[name.as_str()])).collect()
}

/// A sentence for each piece that is past the tolerance, or on one side alone.
fn dearer(blessed: &Counts, counted: &Counts) -> Vec<String> {
    let judge = |(name, count): (&String, &u64)| match blessed.get(name) {
        None => Some(format!("{name} has no baseline")),
        Some(before) if count * 100 > before * (100 + TOLERANCE_PERCENT) => {
            Some(format!("{name} takes {count} instructions, and took {before}"))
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
        assert_eq!(check(&[("apply", 1_051)]), ["apply takes 1051 instructions, and took 1000"]);
        assert_eq!(check(&[("choose", 1)]), ["choose has no baseline", "apply was not counted"]);
    }

    #[test]
    fn a_baseline_holds_for_its_own_build_alone() {
        let blessed = json!({"rustc": "1.95", "profile": "dev"});
        assert!(differences(&blessed, &blessed).is_empty());
        let here = json!({"rustc": "1.96", "profile": "dev"});
        assert_eq!(differences(&blessed, &here), [r#"rustc is "1.96" here and "1.95" there"#]);
    }
}
