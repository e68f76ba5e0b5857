//! `leveret-bench`: a load generator for any AMQP 0-9-1 broker.
//!
//! It costs little enough CPU that the broker is what is measured, and judges after every run
//! whether each message arrived, once, in order. See `README.md` beside this crate.

#![forbid(unsafe_code)]

/// In place of the standard library's, which panic if nobody reads any more: Ctrl-C ends a `tee` too, and a report is still to be written.
macro_rules! print {
    ($($words:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!($($words)*));
    }};
}
macro_rules! println {
    ($($words:tt)*) => { print!("{}\n", format_args!($($words)*)) };
}
macro_rules! eprintln {
    ($($words:tt)*) => {{
        let line = format!("{}\n", format_args!($($words)*));
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

mod amqp10;
mod clock;
mod compare;
mod error;
mod flags;
mod fleet;
mod integrity;
mod load;
mod mqtt;
mod net;
mod parallel;
mod relay;
mod rpc;
mod scenario;
mod soak;
mod stats;
mod stop;
mod stream;
mod uri;
mod wire;

use std::process::ExitCode;

use error::Error;
use flags::Flags;
use stop::Second;

const USAGE: &str = include_str!("usage.txt");

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let mut command = args.next().unwrap_or_default();
    let mut args: Vec<String> = args.collect();
    if args.iter().any(|arg| arg == "--help") {
        command = "help".into();
        args.clear();
    }
    let outcome =
        Flags::with_files(args.into_iter()).and_then(|args| run(&command, Flags::new(args)));
    let status = match outcome {
        Ok(true) => 0,
        Ok(false) => 3,
        Err(error) => {
            eprintln!("leveret-bench: {error}");
            if matches!(error, Error::Usage(_)) {
                2
            } else {
                1
            }
        }
    };
    let signalled = stop::exit_status();
    if signalled.is_some() {
        eprintln!("leveret-bench: a signal ended this before its time");
    }
    ExitCode::from(signalled.unwrap_or(status))
}

/// Runs a subcommand; false if an integrity verdict found a fault.
fn run(command: &str, flags: Flags) -> error::Result<bool> {
    match command {
        "run" | "rpc" | "idle" | "backlog" | "churn" | "soak" | "fleet" => {
            stop::listen(Second::Exits)?
        }
        "amqp10" | "mqtt" | "mqtt-sessions" | "stream" | "transactions" => {
            stop::listen(Second::Exits)?
        }
        // Brokers that it has started are not left behind.
        "compare" | "latency" => stop::listen(Second::Hurries)?,
        _ => {}
    }
    match command {
        "run" => scenario::run(flags),
        "rpc" => scenario::rpc(flags),
        "idle" => scenario::idle(flags),
        "amqp10" => amqp10::amqp10(flags),
        "mqtt" => mqtt::rate(flags),
        "mqtt-sessions" => mqtt::sessions(flags),
        "stream" => stream::stream(flags),
        "backlog" => scenario::backlog(flags),
        "compare" => compare::compare(flags),
        "latency" => compare::latency(flags),
        "limit" => compare::limit(flags),
        "relay" => relay::relay(flags),
        "churn" => scenario::churn(flags),
        "transactions" => scenario::transactions(flags),
        "fleet" => fleet::fleet(flags),
        "soak" => soak::soak(flags),
        "--version" | "version" => {
            println!("leveret-bench {}", env!("CARGO_PKG_VERSION"));
            Ok(true)
        }
        "--help" | "help" | "-h" => {
            print!("{USAGE}");
            Ok(true)
        }
        other => Err(Error::Usage(format!(
            "unknown subcommand {other:?}; see leveret-bench help"
        ))),
    }
}
