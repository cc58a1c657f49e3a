//! The stages of the SDKs in other languages. Each SDK's `ci.sh` installs its tools and runs its checks.

use super::stage::Load::Light;
use super::stage::Stage;
use crate::commands::root;

/// The directories in `sdk/`, each with the name of the stage that builds it.
pub(super) const SDKS: [(&str, &str); 4] = [
    ("python", "sdk python prepare"),
    ("typescript", "sdk typescript prepare"),
    ("go", "sdk go prepare"),
    ("java", "sdk java prepare"),
];

/// The stages that build the SDKs and their conformance drivers.
pub(super) fn builds() -> [Stage; 4] {
    SDKS.map(|(language, _)| step(language, "prepare").timeout_minutes(30))
}

/// The linters, type checkers, unit tests and installation checks. The last two need the stage that builds `weft`.
pub(super) fn checks(binaries: &'static str) -> Vec<Stage> {
    let of_sdk = |(language, build): (&str, &'static str)| {
        [step(language, "lint").needs(build), step(language, "test").needs(build).needs(binaries)]
    };
    SDKS.into_iter().flat_map(of_sdk).collect()
}

/// Returns whether an SDK's own linters check the file at `path`, which is relative to the workspace root.
pub(super) fn contains(path: &str) -> bool {
    SDKS.iter().any(|(language, _)| std::path::Path::new(path).starts_with(format!("sdk/{language}")))
}

fn step(language: &str, step: &str) -> Stage {
    Stage::new(&format!("sdk {language} {step}"), Light, root().join(format!("sdk/{language}/ci.sh")), &[step])
}
