//! The seeds of the gate. `LEVERET_SIM_SEEDS` sets their number.

use std::process::Command;

/// Runs the simulation, and returns whether it passed and what it printed.
fn simulate(args: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(args)
        .output();
    let output = output.expect("the simulation starts");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    (output.status.success(), text)
}

#[test]
fn seeds_keep_the_guarantees() {
    let count = std::env::var("LEVERET_SIM_SEEDS").unwrap_or_else(|_| "8".to_owned());
    let (has_passed, text) = simulate(&[&format!("1..{count}")]);
    assert!(has_passed, "{text}");
}

#[test]
fn peer_discovery_forms_one_cluster() {
    let (has_passed, text) = simulate(&["1..4", "--formation"]);
    assert!(has_passed, "{text}");
}

#[test]
fn seed_gives_the_same_trace_twice() {
    let (has_passed, text) = simulate(&["1001..1003", "--twice"]);
    assert!(has_passed, "{text}");
}

#[test]
fn run_fails_if_a_required_fault_is_never_reached() {
    let (has_passed, text) = simulate(&["1", "--faults", "none", "--require-coverage"]);
    assert!(!has_passed && text.contains("1 seeds, 0 failed"), "{text}");
    assert!(text.contains("never reached: fault: kill"), "{text}");
}

#[test]
fn seed_over_its_processor_time_fails_with_a_replay_command() {
    let (has_passed, text) = simulate(&["7", "--seed-cpu-seconds", "0"]);
    assert!(!has_passed && text.contains("does not end"), "{text}");
    assert!(text.contains("leveret-simulation -- 7 --trace"), "{text}");
}

/// Runs all cells after a restore of one node, and after a crash of the leader among three.
#[test]
fn every_state_meets_every_operation() {
    for seed in ["4", "8"] {
        let (has_passed, text) = simulate(&[seed, "--table"]);
        assert!(has_passed, "{text}");
    }
}

#[test]
#[ignore = "takes minutes unoptimised; tests/run --full runs it"]
fn every_state_meets_every_operation_after_every_handover() {
    let (has_passed, text) = simulate(&["--table"]);
    assert!(has_passed, "{text}");
}
