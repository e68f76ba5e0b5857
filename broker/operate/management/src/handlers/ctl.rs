//! Remote CLI commands over HTTP.

use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};
use crate::stream::Pieces;

/// The option that limits the objects that a check names to a JSON list of virtual hosts.
pub const VISIBLE_VHOSTS: &str = "visible-vhosts";

/// The option that keeps the state of the nodes out of `top`.
pub const WITHOUT_NODES: &str = "without-nodes";

/// The requests of `leveret messages`. The node checks a user's permissions on the queues.
const MESSAGE_TOOLS: [&str; 2] = ["messages_read", "messages_write"];
/// The other commands that need no tag beyond `management`.
const OF_ANY_USER: [&str; 2] = ["ports", "top"];

/// The commands of other users than administrators that name queues of any virtual host.
const COMMANDS_THAT_NAME_OBJECTS: &[&str] = &[
    "check_damage",
    "check_if_node_is_mirror_sync_critical",
    "check_if_node_is_quorum_critical",
    "check_message_accounts",
    "check_mirrors",
    "top",
];

/// Encodes a request with the caller's virtual hosts in [`VISIBLE_VHOSTS`].
fn confined(call: &Call, mut request: Map<String, Value>) -> Result<String> {
    let visible = json!(call.entered()?).to_string();
    // The broker refuses options that are not an object.
    if let Value::Object(options) = request.entry("options").or_insert_with(|| json!({})) {
        options.insert(VISIBLE_VHOSTS.to_owned(), visible.into());
        if !call.caller.is_monitor() {
            options.insert(WITHOUT_NODES.to_owned(), "true".into());
        }
    }
    Ok(Value::Object(request).to_string())
}

/// As elsewhere in the API, a user needs access to a virtual host to see its contents.
fn check_vhost(call: &Call, body: &Map<String, Value>) -> Result<()> {
    let options = body.get("options");
    let vhost = options.and_then(|options| options.get("vhost")?.as_str());
    let all = options.is_some_and(|options| options.get("global").is_some());
    if all || !call.caller.enters(&call.topology(), vhost.unwrap_or("/")) {
        let reason = "User not authorised to access virtual host";
        return Err(Failure::not_authorised(reason));
    }
    Ok(())
}

/// Runs a request of `leveret messages` with the caller's own permissions.
fn run_message_tool(call: &Call, body: &Map<String, Value>) -> Result {
    check_vhost(call, body)?;
    let (user, commands) = (&call.caller, &call.api.commands);
    let reply =
        commands.run_message_tool(&call.body, &user.name, &user.tags, user.identity.as_ref());
    (reply.map(Reply::Json))
        .ok_or_else(|| Failure::bad_request("not a request of the command line"))
}

/// Runs a CLI command. Administrators may run any, and monitoring users the read-only ones.
pub fn run(call: &Call) -> Result {
    let body = call.json()?;
    let [verb] = json::fields(&body, ["verb"])?;
    let verb = json::text(verb, "verb")?;
    if !call.caller.is_admin() && MESSAGE_TOOLS.contains(&verb) {
        return run_message_tool(call, &body);
    }
    let is_of_any_user = OF_ANY_USER.contains(&verb);
    if !call.caller.is_monitor() && !is_of_any_user {
        return Err(Failure::not_authorised("Not monitor user"));
    }
    if verb == "doctor" {
        return super::doctor::command(call, body);
    }
    if !call.caller.is_admin() && !is_of_any_user && !call.api.commands.only_shows(verb) {
        return Err(Failure::not_authorised("Not administrator user"));
    }
    if !call.caller.is_admin() && call.api.commands.is_of_vhost(verb) {
        check_vhost(call, &body)?;
    }
    crate::restrictions::check_verb(&call.api.config().restrictions.api, verb)?;
    let changes_user = matches!(
        verb,
        "delete_user"
            | "change_password"
            | "clear_password"
            | "clear_old_password"
            | "set_user_tags"
    );
    let user = body.get("args").and_then(|args| args.get(0)?.as_str());
    if changes_user && user.is_some_and(|user| super::users::is_protected(call, user)) {
        return Err(Failure::bad_request(
            "Protected users cannot be modified via the HTTP API",
        ));
    }
    let request = if !call.caller.is_admin() && COMMANDS_THAT_NAME_OBJECTS.contains(&verb) {
        confined(call, body)?.into()
    } else {
        call.body.clone()
    };
    match call.api.commands.stream(&request) {
        Some(pieces) => Ok(Reply::Stream(Pieces::new(pieces))),
        None => Err(Failure::bad_request("not a request of the command line")),
    }
}
