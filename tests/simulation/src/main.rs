//! Runs one to seven real nodes and their clients in one thread, under faults that a seed draws.
//!
//! `docs/internals/simulation.md` describes the model and the commands.

mod budgets;
mod checks;
mod disk;
mod faults;
mod formation;
mod host;
mod kernel;
mod logs;
mod network;
mod operator;
mod random;
mod run;
mod runner;
mod table;
mod trace;
mod web_server;
mod workload;
mod world;

fn main() -> std::process::ExitCode {
    let options = runner::Options::parse();
    if let Some(counters) = options.budgets {
        let _ = std::thread::spawn(move || budgets::run(*options.seeds.start(), &counters)).join();
        return std::process::ExitCode::FAILURE;
    }
    match options.child {
        // The standard library draws the keys of hash maps once for each thread.
        Some(seed) => {
            let _ = std::thread::spawn(move || run::run(seed, options)).join();
            std::process::ExitCode::FAILURE
        }
        None => runner::run(&options),
    }
}
