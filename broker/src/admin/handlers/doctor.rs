//! `doctor`: lists what is wrong with the cluster right now.

use std::fmt::Display;
use std::ops::RangeInclusive;

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_doctor::Scope;
use leveret_node::Node;
use serde::Serialize;

use super::{Result, expect_vhost};
use crate::doctor::WINDOW_DEFAULT_S;

/// A window needs two sampling intervals, and every sample is kept for ten minutes.
const WINDOWS_S: RangeInclusive<u64> = 10..=600;

/// `doctor [--vhost VHOST] [--window SECONDS] [--production]`. The command succeeds whatever it
/// finds: the client prints the report and derives its exit code from it.
pub fn run(node: &Node, request: &Request) -> Result {
    let window_s = match request.option("window") {
        Some(text) => text.parse().ok().filter(|s| WINDOWS_S.contains(s)),
        None => Some(WINDOW_DEFAULT_S),
    };
    let window_s = window_s.ok_or_else(|| {
        let (least, most) = WINDOWS_S.into_inner();
        let text = format!("the window must be a number of seconds from {least} to {most}");
        Failure::new(exit::DATA_ERROR, text)
    })?;
    let is_remote = request.flag("remote");
    // Only an administrator's request has no scope.
    let (scope, shows_keys) = (scope(node, request)?, request.option("scope").is_none());
    let gather = || crate::doctor::gather(node, &scope, window_s, is_remote, shows_keys);
    if !request.flag("production") {
        return report(&leveret_doctor::diagnose(gather(), &scope));
    }
    // The checklist names users whose passwords can be guessed.
    if request.flag("scope") || request.flag("vhost") {
        let text = "--production covers the whole cluster. Run it as an administrator, and \
                    without --vhost";
        return Err(Failure::new(exit::USAGE, text));
    }
    let usage = crate::doctor::production::usage(node);
    report(&leveret_doctor::production::assess(gather(), &usage))
}

fn report(result: &(impl Display + Serialize)) -> Result {
    let value = serde_json::to_value(result);
    let value = value.map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?;
    let text = result.to_string();
    Ok(Output::Report { text, value }.into())
}

/// The HTTP API sets the option `scope` to what its user may see. `--vhost` narrows that.
fn scope(node: &Node, request: &Request) -> Result<Scope> {
    let mut scope = match request.option("scope") {
        Some(json) => serde_json::from_str(json)
            .map_err(|error| Failure::new(exit::DATA_ERROR, format!("invalid scope: {error}")))?,
        None => Scope::ALL,
    };
    if let Some(vhost) = request.option("vhost") {
        if !scope.has(vhost) {
            let text = "User not authorised to access virtual host";
            return Err(Failure::new(exit::UNAVAILABLE, text));
        }
        expect_vhost(&node.topology(), vhost)?;
        scope.vhosts = Some([vhost.to_owned()].into());
    }
    Ok(scope)
}
