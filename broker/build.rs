//! Passes the commit to `src/version.rs`. `LEVERET_COMMIT` overrides it, for builds without git.
//!
//! Also picks the link options that shrink a release binary.

use std::env::var;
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

/// Whether an empty program links with `option`, and then runs on this machine.
fn works(option: &str) -> Option<bool> {
    let program = Path::new(&var("OUT_DIR").ok()?).join("link_probe");
    let source = program.with_extension("rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let flags = var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut rustc = Command::new(var("RUSTC").ok()?);
    rustc.args(flags.split_terminator('\x1f'));
    rustc.arg(format!("-Clink-arg={option}"));
    rustc.arg(source).arg("-o").arg(&program);
    let succeeds = |mut command: Command| command.output().is_ok_and(|it| it.status.success());
    Some(succeeds(rustc) && succeeds(Command::new(program)))
}

fn shrink_binary() {
    println!("cargo::rerun-if-env-changed=LEVERET_PORTABLE");
    let is = |name, value| var(name).is_ok_and(|it| it == value);
    // A configured linker may target another C library than this machine's.
    let is_native = var("HOST") == var("TARGET") && var("RUSTC_LINKER").is_err();
    // Folded functions would have misleading names in a build for debuggers and profilers.
    let is_release = is("PROFILE", "release") && is("DEBUG", "false");
    if !(is_native && is_release && is("CARGO_CFG_TARGET_OS", "linux")) {
        return;
    }
    let mut options = vec!["-Wl,--icf=all"];
    // A binary with packed relocations needs glibc 2.36.
    if !is("LEVERET_PORTABLE", "1") {
        options.push("-Wl,-z,pack-relative-relocs");
    }
    for option in options {
        if works(option) == Some(true) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
}

fn main() {
    shrink_binary();
    println!("cargo::rerun-if-env-changed=LEVERET_COMMIT");
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name]);
        // Cargo would run this script in every build for a path that does not exist.
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let commit = var("LEVERET_COMMIT").ok();
    let commit = commit.or_else(|| git(&["rev-parse", "--short=7", "HEAD"]));
    let commit = commit.unwrap_or_default();
    println!("cargo::rustc-env=LEVERET_COMMIT={}", commit.trim());
}
