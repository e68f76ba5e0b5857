//! Passes the commit to `src/version.rs`. `LEVERET_COMMIT` overrides it, for builds without git.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    // An unpacked source archive may lie inside an unrelated repository.
    if !Path::new("../.git").exists() {
        return None;
    }
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-env-changed=LEVERET_COMMIT");
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name]);
        // Cargo would run this script in every build for a path that does not exist.
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let commit = std::env::var("LEVERET_COMMIT").ok();
    let commit = commit.or_else(|| git(&["rev-parse", "--short=7", "HEAD"]));
    let commit = commit.unwrap_or_default();
    println!("cargo::rustc-env=LEVERET_COMMIT={}", commit.trim());
}
