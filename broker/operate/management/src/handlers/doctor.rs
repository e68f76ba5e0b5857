//! `doctor` over HTTP. Runs the CLI command, limited to what the caller may see.

use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

/// The exit code with which the command refuses an argument.
const DATA_ERROR: u64 = 65;

/// Runs the command with these options, and returns the reply of the control protocol.
fn run(call: &Call, mut options: Map<String, Value>) -> Result<Value> {
    if !call.caller.is_admin() {
        // As in `/connections`, only a monitoring user sees the connections of other users.
        let is_monitor = call.caller.is_monitor();
        let user = (!is_monitor).then_some(&call.caller.name);
        let scope = json!({
            "vhosts": call.entered()?, "nodes": is_monitor, "user": user,
        });
        options.insert("scope".to_owned(), json!(scope.to_string()));
    }
    let request = json!({"v": 1, "verb": "doctor", "options": options});
    let reply = call.api.commands.run(request.to_string().as_bytes());
    reply.ok_or_else(|| Failure::bad_request("not a request of the command line"))
}

/// `GET /doctor`. The status is 200 whatever the findings are.
pub fn get(call: &Call) -> Result {
    let vhost = call.optional("vhost");
    if vhost.is_some_and(|name| call.topology().vhost(name).is_none()) {
        return Err(Failure::missing());
    }
    let given = [("vhost", vhost), ("window", call.query("window"))].into_iter();
    let options = given.filter_map(|(name, value)| Some((name.to_owned(), json!(value?))));
    let mut reply = run(call, options.collect())?;
    if let Some(diagnosis) = reply.pointer_mut("/ok/report/value") {
        return call.one(diagnosis.take());
    }
    let text = reply["error"]["text"].as_str().unwrap_or_default();
    let reason = text.trim_start_matches("Error:").trim();
    Err(match reply["error"]["code"].as_u64() {
        Some(DATA_ERROR) => Failure::bad_request(reason),
        _ => Failure::new(503, "service_unavailable", reason),
    })
}

/// `leveret ctl --uri URI doctor`, whose request is `body`.
pub(super) fn command(call: &Call, mut body: Map<String, Value>) -> Result {
    let mut options = match body.remove("options") {
        Some(Value::Object(options)) => options,
        _ => Map::new(),
    };
    options.insert("remote".to_owned(), json!("true"));
    run(call, options).map(Reply::Json)
}
