//! Remote CLI commands over HTTP.

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};
use crate::stream::Pieces;

/// Runs a CLI command. Administrators may run any, monitoring users only read-only ones.
pub fn run(call: &Call) -> Result {
    let body = call.json()?;
    let [verb] = json::fields(&body, ["verb"])?;
    let verb = json::text(verb, "verb")?;
    if verb == "doctor" {
        return super::doctor::command(call, body);
    }
    if !call.caller.is_admin() && !call.broker().only_shows(verb) {
        return Err(Failure::not_authorised("Not administrator user"));
    }
    // As elsewhere in the API, a monitoring user needs access to a virtual host to see its
    // contents.
    if !call.caller.is_admin() && call.broker().is_of_vhost(verb) {
        let options = body.get("options");
        let vhost = options.and_then(|options| options.get("vhost")?.as_str());
        let all = options.is_some_and(|options| options.get("global").is_some());
        if all || !call.caller.enters(&call.topology(), vhost.unwrap_or("/")) {
            let reason = "User not authorised to access virtual host";
            return Err(Failure::not_authorised(reason));
        }
    }
    crate::restrictions::check_verb(&call.broker().restrictions().api, verb)?;
    let changes_user = matches!(
        verb,
        "delete_user" | "change_password" | "clear_password" | "set_user_tags"
    );
    let user = body.get("args").and_then(|args| args.get(0)?.as_str());
    if changes_user && user.is_some_and(|user| super::users::is_protected(call, user)) {
        return Err(Failure::bad_request(
            "Protected users cannot be modified via the HTTP API",
        ));
    }
    match call.broker().command_json(&call.body) {
        Some(reply) => Ok(Reply::Stream(Pieces::new(std::iter::once(reply)))),
        None => Err(Failure::bad_request("not a request of the command line")),
    }
}
