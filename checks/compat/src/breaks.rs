//! Compares an interface with that of the last release. `check-api.sh` decides, because the lint steps of the SDKs run it without Rust.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::facts::{self, Facts};
use crate::release::{gate_path, repository};

/// Fails with the breaks for which `CHANGELOG.md` has no upgrade step. A fact is `NAME | FACT`.
pub(crate) fn check(interface: &str, released: &Facts, current: &Facts) -> Result<()> {
    check_with_changelog(interface, released, current, &repository().join("CHANGELOG.md"))
}

fn check_with_changelog(interface: &str, released: &Facts, current: &Facts, changelog: &Path) -> Result<()> {
    ensure!(!released.is_empty(), "the released listing of {interface} is empty");
    let directory = tempfile::tempdir()?;
    let released_file = directory.path().join("released");
    let current_file = directory.path().join("current");
    facts::write(&released_file, released)?;
    facts::write(&current_file, current)?;

    let mut command = Command::new(gate_path("check-api.sh"));
    command.arg(interface).arg(released_file).arg(changelog).stdin(File::open(current_file)?);
    let output = command.output().context("start check-api.sh")?;
    ensure!(output.status.success(), "{}", String::from_utf8(output.stderr)?.trim_end());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SDK: &str = "send | is a function\nsend | requires topic\nsend | returns int\nsend | returns None\n";
    const CLI: &str = "weft top | is a command\nweft top --once | is a flag\nweft topic | is a command\n";

    /// Compares two listings. `coming` and `last` are the changelog's sections of the coming and of the last release.
    fn compare(released: &str, current: &str, coming: &str, last: &str) -> Result<()> {
        let version = fs::read_to_string(gate_path("interfaces/version.txt"))?;
        let changelog = tempfile::NamedTempFile::new()?;
        fs::write(&changelog, format!("# Changelog\n\n## Next\n\n{coming}\n## {version}\n{last}\n"))?;
        let lines = |text: &str| -> Facts { text.lines().map(str::to_owned).collect() };
        check_with_changelog("test", &lines(released), &lines(current), changelog.path())
    }

    #[test]
    fn allows_additions_and_rejects_removals_and_new_obligations() {
        let cases = [
            (SDK.to_owned(), true),
            (format!("{SDK}send(key) | accepts str\n"), true),
            (format!("{SDK}flush | is a function\nflush | requires timeout\n"), true),
            (SDK.replace("send | requires topic\n", ""), true),
            (SDK.replace("send | returns None\n", ""), true),
            (SDK.replace("send", "publish"), false),
            (format!("{SDK}send | requires key\n"), false),
            (format!("{SDK}send | returns str\n"), false),
            (String::new(), false),
        ];
        for (current, expected) in cases {
            assert_eq!(compare(SDK, &current, "", "").is_ok(), expected, "{current}");
        }
        assert!(compare("", SDK, "", "").is_err());
    }

    #[test]
    fn accepts_a_break_only_if_an_upgrade_step_of_the_coming_release_names_it() {
        let current = CLI.replace("weft top --once | is a flag\n", "");
        let step = "### Upgrade steps\n\n- `weft top --once` is removed. Use `weft top --count 1`.";
        let cases = [
            (step, true),
            ("### Upgrade steps\n\n#### Flags\n\n1. The flags `weft a` and\n   `weft top --once` are removed.", true),
            ("", false),
            ("### Removed\n\n- `weft top --once` is removed.", false),
            ("### Upgrade steps\n\n### Added\n\n- `weft top --once`", false),
            ("### Upgrade steps\n\n- weft top --once is removed.", false),
            ("### Upgrade steps\n\n- `weft stat` is removed. Use `weft top --once`.", false),
            ("### Upgrade steps\n\n- `weft top --on` is removed.", false),
            ("### Upgrade steps\n\n- `weft top` has other columns.", false),
        ];
        for (coming, expected) in cases {
            assert_eq!(compare(CLI, &current, coming, "").is_ok(), expected, "{coming}");
        }

        let error = compare(CLI, &current, "", step).expect_err("the step belongs to the last release");
        assert!(error.to_string().contains("removed: weft top --once | is a flag"), "{error}");
    }

    #[test]
    fn the_name_of_a_removed_item_covers_its_members_and_nothing_else() {
        let step = "### Upgrade steps\n\n- `weft top` is removed.";
        assert!(compare(CLI, "weft topic | is a command", step, "").is_ok());
        let error = compare(CLI, "weft | is a command", step, "").expect_err("`weft topic` has no step");
        assert!(error.to_string().ends_with("names:\n    removed: weft topic | is a command"), "{error}");
    }
}
