//! Records the public APIs of the SDKs other than Rust. Each SDK's lint step checks them with `checks/compat/check-api.sh`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::release::{Release, repository};

const LANGUAGES: [&str; 4] = ["python", "typescript", "go", "java"];

/// Lists the SDKs in the checkout `source` with this repository's tools. Releases 1 and 2 have none.
pub(crate) fn record(release: Release, source: &Path) -> Result<()> {
    for language in LANGUAGES.into_iter().filter(|language| source.join("sdk").join(language).exists()) {
        let script = repository().join("sdk").join(language).join("ci.sh");
        let output = Command::new(&script).arg("api").arg(source).stderr(Stdio::inherit()).output();
        let output = output.with_context(|| format!("start {}", script.display()))?;
        ensure!(output.status.success() && !output.stdout.is_empty(), "cannot list the API of the {language} SDK");
        fs::write(release.path(&format!("api-{language}.txt")), output.stdout)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    const RELEASED: &str = "send | is a function\nsend | requires topic\nsend | returns int\nsend | returns None\n";

    fn is_compatible(released: &str, current: &str) -> Result<bool> {
        let releases = tempfile::tempdir()?;
        fs::create_dir(releases.path().join("3"))?;
        fs::write(releases.path().join("3/api-python.txt"), released)?;
        fs::write(releases.path().join("current"), current)?;
        let mut command = Command::new(repository().join("checks/compat/check-api.sh"));
        command.arg("python").arg(releases.path()).stdin(File::open(releases.path().join("current"))?);
        Ok(command.output()?.status.success())
    }

    #[test]
    fn allows_additions_and_rejects_removals_and_new_obligations() -> Result<()> {
        let cases = [
            (RELEASED.to_owned(), true),
            (format!("{RELEASED}send(key) | accepts str\n"), true),
            (format!("{RELEASED}flush | is a function\nflush | requires timeout\n"), true),
            (RELEASED.replace("send | requires topic\n", ""), true),
            (RELEASED.replace("send | returns None\n", ""), true),
            (RELEASED.replace("send", "publish"), false),
            (format!("{RELEASED}send | requires key\n"), false),
            (format!("{RELEASED}send | returns str\n"), false),
            (String::new(), false),
        ];
        for (current, expected) in cases {
            assert_eq!(is_compatible(RELEASED, &current)?, expected, "{current}");
        }
        assert!(!is_compatible("", RELEASED)?);
        Ok(())
    }
}
