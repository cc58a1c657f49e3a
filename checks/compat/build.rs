//! Compiles the SDK program of every release into the gate, so that adding a release needs no change to its code.

use std::fmt::Write;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=releases");
    let mut modules = String::new();
    let mut arms = String::new();
    for entry in std::fs::read_dir(Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("releases"))? {
        let entry = entry?;
        let number: u32 = entry.file_name().to_string_lossy().parse()?;
        writeln!(modules, "#[path = {:?}]\nmod release_{number};", entry.path().join("sdk_program.rs"))?;
        writeln!(arms, "{number} => release_{number}::run(server).await,")?;
    }
    let signature = "pub(crate) async fn run(release: u32, server: &str) -> Result<(), Box<dyn std::error::Error>>";
    let missing = "_ => Err(\"the release was added after this program was built\".into()),";
    let code = format!("{modules}{signature} {{\nmatch release {{\n{arms}{missing}\n}}\n}}\n");
    std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("sdk_programs.rs"), code)?;
    Ok(())
}
