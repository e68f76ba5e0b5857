//! `--watch`: repeats a command, and redraws its output.

use std::io::IsTerminal;
use std::time::Duration;

use crate::args::Invocation;
use crate::console::{Console, print};
use crate::format::Format;
use crate::protocol::{Failure, Request};
use crate::reply::show;
use crate::transport::{Target, send};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// Runs until the process is interrupted or its output is closed.
///
/// # Errors
/// Fails only if the first request does, so that a watch outlasts a restart of its node.
pub(crate) fn run(
    target: &Target,
    request: &Request,
    timeout: Duration,
    invocation: &Invocation,
    format: Format,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let is_screen = std::io::stdout().is_terminal() && !format.is_machine_readable();
    let mut is_first = true;
    loop {
        let mut frame = if is_screen {
            CLEAR_SCREEN.to_vec()
        } else {
            Vec::new()
        };
        let mut buffered = Console {
            out: &mut frame,
            err: &mut *console.err,
            input: &mut *console.input,
        };
        match show(
            request,
            send(target, request, timeout),
            invocation,
            format,
            &mut buffered,
        ) {
            Err(failure) if is_first => return Err(failure),
            Err(failure) => print(&mut buffered, &format!("{}\n", failure.text))?,
            Ok(()) => is_first = false,
        }
        if console
            .out
            .write_all(&frame)
            .and_then(|()| console.out.flush())
            .is_err()
        {
            return Ok(());
        }
        std::thread::sleep(REFRESH_INTERVAL);
    }
}
