//! `wait`: blocks until the node named by a pid file has started.
//!
//! A cluster bootstraps only when all initial members are up. Kolla-Ansible starts them one at a
//! time and waits for each, which would deadlock. A node that has waited only for the other initial
//! members for [`BOOTSTRAP_GRACE`] therefore counts as started, and the output says so.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::console::{Console, print};
use crate::protocol::{Answer, FOUNDERS_MISSING, Failure, Reply, Request, exit};
use crate::timeouts::STARTUP_POLL;
use crate::transport::{Target, send};

/// Grace period for initial members that start concurrently. It is capped at half of `--timeout`.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(10);

/// Waits for the pid file, then for the node, as long as its process exists.
///
/// # Errors
/// Fails on timeout or if the process exits.
pub fn run(
    target: &Target,
    request: &Request,
    limit: Duration,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let until = Instant::now() + limit;
    let timed_out = || {
        let text = format!(
            "Error: operation wait on the node timed out. Timeout value used: {}",
            limit.as_millis()
        );
        Failure::plain(exit::TEMPORARY, text)
    };
    let pid = match request.arg(0) {
        None => request.option("pid").and_then(|pid| pid.parse().ok()),
        Some(path) => {
            print(
                console,
                &format!("Waiting for pid file '{path}' to appear\n"),
            )?;
            let pid = loop {
                if let Some(pid) = pid_in(Path::new(path)) {
                    break pid;
                }
                pause(until).ok_or_else(timed_out)?;
            };
            print(console, &format!("pid is {pid}\n"))?;
            Some(pid)
        }
    };
    let exited = || Failure::new(exit::UNAVAILABLE, "process_not_running");
    let pid: u32 = pid.ok_or_else(exited)?;
    print(
        console,
        &format!(
            "Waiting for the node at '{}' while OS process '{pid}' is running\n",
            target.address()
        ),
    )?;
    let grace = BOOTSTRAP_GRACE.min(limit / 2);
    let mut waiting_since: Option<Instant> = None;
    loop {
        if !leveret_host::process_exists(pid) {
            return Err(exited());
        }
        let left = until.saturating_duration_since(Instant::now());
        let reply = send(target, request, left.max(Duration::from_millis(1)));
        let (node, result) = match reply {
            Ok(Reply { node, result, .. }) => (node, Some(result)),
            Err(_) => (String::new(), None),
        };
        if let Some(Answer::Ok(_)) = result {
            let text = format!("Applications 'rabbit_and_plugins' are running on node '{node}'\n");
            return print(console, &text);
        }
        match result.as_ref().and_then(missing_initial_members) {
            Some(why) if waiting_since.get_or_insert_with(Instant::now).elapsed() >= grace => {
                let text = format!(
                    "Node '{node}' has started, and serves clients when its cluster is founded: {why}\n"
                );
                return print(console, &text);
            }
            Some(_) => {}
            None => waiting_since = None,
        }
        pause(until).ok_or_else(timed_out)?;
    }
}

/// The node's reason for waiting, if it waits only for other initial members.
fn missing_initial_members(answer: &Answer) -> Option<&str> {
    match answer {
        Answer::Error(failure) => failure.value.as_ref()?.get(FOUNDERS_MISSING)?.as_str(),
        Answer::Ok(_) => None,
    }
}

/// The pid in a file, or `None` if it has not been written yet.
fn pid_in(path: &Path) -> Option<u32> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Sleeps for one poll interval. Returns `None` once the deadline has passed.
fn pause(until: Instant) -> Option<()> {
    let left = until.saturating_duration_since(Instant::now());
    std::thread::sleep(STARTUP_POLL.min(left));
    (!left.is_zero()).then_some(())
}
