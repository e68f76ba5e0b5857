//! `latency` against stand-in brokers.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

const PROGRAM: &str = env!("CARGO_BIN_EXE_leveret-bench");

/// Runs `load` against a relay with each of `faults`. The relays are named `R0`, `R1` and so on.
fn latency(folder: &Path, load: &str, faults: &[&str]) -> Output {
    fs::write(folder.join("loads"), load).unwrap();
    let relay = |(number, fault)| {
        format!("--command=R{number}={PROGRAM} relay --listen 127.0.0.1:{{port}} {fault}")
    };
    Command::new(PROGRAM)
        .current_dir(folder)
        .args("latency --scenarios loads --rounds 1 --time 0.2 --warmup 0".split(' '))
        .args(faults.iter().enumerate().map(relay))
        .output()
        .unwrap()
}

#[test]
fn sweep_draws_three_percentiles_and_a_fault_ends_only_its_own_curve() {
    let folder = tempfile::tempdir().unwrap();
    let load = "bulk | run --confirm-window 10 --drain 2";
    let output = latency(folder.path(), load, &["", "--fault duplicate:1"]);
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&read("latency.json")).unwrap();
    let sound = &json["curves"][0];
    let full_speed = sound["full_speed"]["achieved_per_s"].as_f64().unwrap();
    let first = sound["steps"][0]["offered_per_s"].as_f64().unwrap();
    assert!((first - 0.1 * full_speed).abs() <= 1.0, "{sound}");
    assert_eq!(json["curves"][1]["is_faulty"], true);
    let chart = read("latency-bulk.svg");
    for line in ["R0 p50<", "R0 p99<", "R0 p99.9<", "<circle"] {
        assert!(chart.contains(line), "{line} is not in {chart}");
    }
    let report = read("latency.md");
    assert!(report.contains("(latency-bulk.svg)") && report.contains("FAILED"));
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(progress.contains("full speed") && progress.contains("30 %"));
}

#[test]
fn load_with_a_rate_of_its_own_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    for load in ["a | run --rate 5", "a | rpc --time=5", "a | idle"] {
        let output = latency(folder.path(), load, &[""]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}
