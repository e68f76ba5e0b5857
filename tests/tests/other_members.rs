//! Makes `cargo test` at the root run the tests of the simulation and of the load generator.
//!
//! Those two packages cannot be default members. Cargo would give their features, such as tokio's
//! `test-util`, to the broker of `cargo run --release`, and they compile only on Linux. This
//! program runs their tests with a second cargo, and passes its own arguments to them.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, io};

/// `runner/test_default_members.py` checks that this list is complete.
const TARGETS: [&str; 5] = [
    "--bin=simulate",
    "--test=seeds",
    "--bin=leveret-bench",
    "--test=bench",
    "--bench=stages",
];

fn main() -> io::Result<ExitCode> {
    if cfg!(feature = "simulation-selected") {
        // The first cargo runs these tests itself, as with `cargo test --workspace`.
        return Ok(ExitCode::SUCCESS);
    }
    if !cfg!(target_os = "linux") {
        println!("ignored, because they need Linux: {}", TARGETS.join(" "));
        return Ok(ExitCode::SUCCESS);
    }

    // The workspace has the same features as the default members' tests, so cargo reuses their build.
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["test", "--workspace", "--no-fail-fast"]);
    cargo.args(TARGETS);
    if !cfg!(debug_assertions) {
        cargo.arg("--release");
    }
    if let Some(target_dir) = Path::new(env!("CARGO_TARGET_TMPDIR")).parent() {
        cargo.arg("--target-dir").arg(target_dir);
    }
    // Cargo sets these for each test. A build script may watch them, and would run again.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }

    let status = cargo.arg("--").args(env::args_os().skip(1)).status()?;
    Ok(ExitCode::from(u8::from(!status.success())))
}
