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
mod commands;
mod compare;
mod error;
mod flags;
mod fleet;
mod floor;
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

use commands::Command;
use error::Error;
use flags::Flags;

fn main() -> ExitCode {
    let outcome = run(&Vec::from_iter(std::env::args().skip(1)));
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

/// Runs a command line; false if an integrity verdict found a fault.
fn run(args: &[String]) -> error::Result<bool> {
    let is_help = |word: &str| matches!(word, "--help" | "-h");
    match Vec::from_iter(args.iter().map(String::as_str))[..] {
        [] => {
            return Err(Error::Usage(format!(
                "no command\n\n{}",
                commands::overview()
            )));
        }
        ["--version" | "version"] => println!("leveret-bench {}", env!("CARGO_PKG_VERSION")),
        ["help"] | ["--help" | "-h", ..] | ["help", "--help" | "-h"] => {
            println!("{}", commands::overview())
        }
        ["help", name, ..] => println!("{}", Command::find(name)?.help()),
        [name, ref rest @ ..] if rest.iter().copied().any(is_help) => {
            println!("{}", Command::find(name)?.help());
        }
        [name, ..] => {
            let command = Command::find(name)?;
            let flags = Flags::new(Flags::with_files(args[1..].iter().cloned())?);
            if let Some(second) = command.second_signal {
                stop::listen(second)?;
            }
            return (command.run)(flags);
        }
    }
    Ok(true)
}
