//! Records CLI commands in the audit trail.
//!
//! Every transport runs its commands through [`run`]. A command is recorded unless it is known to
//! change nothing, so a new command needs no code for it.

use leveret_audit::{Action, Origin, Pending, Verdict, Via};
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::protocol::{Failure, Request};
use leveret_node::Node;
use tokio::net::unix::UCred;

pub(super) fn is_audited(request: &Request) -> bool {
    let command = describe(&request.verb);
    let is_later_poll = command.is(Property::AuditsFirstPoll)
        && request.option("after").is_some_and(|after| after != "{}");
    !command.is(Property::ReadOnly) && !is_later_poll
}

/// Runs `handler` for a command, and records the result. Blocks.
pub(super) fn run<T>(
    node: &Node,
    request: &Request,
    origin: impl FnOnce() -> Origin,
    handler: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let verb = request.verb.as_str();
    if !is_audited(request) {
        // Each poll of `log_tail_stream` would appear in the log that it streams.
        if !request.flag("after") {
            tracing::debug!(verb, "control command");
        }
        return handler();
    }
    let args = match leveret_ctl::verbs::find(verb) {
        Some(_) => request.args.as_slice(),
        None => &[],
    };
    let name = describe(verb).parent().unwrap_or(verb);
    let action = Action::command(name, args, &request.options);
    let origin = origin();
    if name == verb {
        // The entry follows at the end, which can take minutes.
        tracing::info!(verb, over = origin.via.as_str(), "control command");
    }
    let mut pending = Pending::new(node.audit(), origin, action);
    if name != verb {
        pending.skip_plain_success();
    }
    let result = pending.run(handler);
    match &result {
        Ok(_) => pending.finish_and_wait(Verdict::Ok, ""),
        Err(failure) => pending.finish_and_wait(Verdict::Failed, &failure.text),
    }
    result
}

/// The name of a system user, or its number if `/etc/passwd` lacks it.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn system_user(uid: u32) -> String {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let uid = uid.to_string();
    let line = users
        .lines()
        .find(|line| line.split(':').nth(2) == Some(&uid));
    let name = line.and_then(|line| line.split(':').next());
    name.map_or_else(|| format!("uid {uid}"), str::to_owned)
}

/// The client of the control socket, as the kernel identifies it.
pub(super) fn local_origin(peer: UCred) -> Origin {
    let pid = peer.pid().unwrap_or_default();
    let mut source = format!("local pid {pid}");
    if let Some(uid) = leveret_host::login_uid(pid).filter(|uid| *uid != peer.uid()) {
        source.push_str(&format!(", login {}", system_user(uid)));
    }
    Origin::new(Via::Cli, system_user(peer.uid()), source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trail_hides_the_password_of_every_command_that_takes_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let trail = leveret_audit::Trail::open("node", dir.path());
        for verb in leveret_ctl::verbs::all().filter(|verb| verb.is_secret()) {
            let mut args = vec!["ann".to_owned(); verb.args_max - 1];
            args.push("s3cret".to_owned());
            let action = Action::command(verb.name, &args, &Default::default());
            trail.record(Origin::new(Via::Cli, "", ""), action, Verdict::Ok, "");
        }
        let all = leveret_audit::Query::parse(|_| None).expect("no filter");
        let shown = serde_json::to_string(&trail.list(&all)).expect("JSON");
        assert!(
            shown.contains("add_user") && !shown.contains("s3cret"),
            "{shown}"
        );
    }
}
