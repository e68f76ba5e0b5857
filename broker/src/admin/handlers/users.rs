//! Users and their limits.

use leveret_ctl::format::table;
use leveret_ctl::offline::try_salt;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{OperationError, named_limits};
use leveret_node::Node;
use leveret_stats::LoginReport;
use leveret_topology::PasswordHash;
use serde_json::{Map, Value, json};

use super::operations::{CliBackend, as_term, changed, operations, worded};
use super::{Result, arg, json_object, rows};

pub fn add(node: &Node, request: &Request) -> Result {
    if request.flag("pre-hashed-password") {
        let hash = PasswordHash::from_base64(arg(request, 1)?, node.rules().password_hashing());
        let invalid = || Failure::new(exit::DATA_ERROR, "the password hash is not valid Base64");
        let hash = hash.ok_or_else(invalid)?;
        return changed(operations(node).add_user_with(arg(request, 0)?, || Ok(hash)));
    }
    changed(operations(node).add_user(arg(request, 0)?, arg(request, 1)?, try_salt()?))
}

pub fn delete(backend: CliBackend<'_>, request: &Request) -> Result {
    let user = operations(backend).user(arg(request, 0)?).map_err(worded)?;
    changed(user.delete())
}

pub fn authenticate(node: &Node, request: &Request) -> Result {
    let (name, password) = (arg(request, 0)?, arg(request, 1)?);
    let api = node.extension::<leveret_management::ApiSlot>().get();
    let checked = match node.rules().auth().zip(api) {
        Some((auth, api)) => api.check_login(&auth, name, password),
        None => node
            .topology()
            .authenticate(name, password.as_bytes())
            .map(drop),
    };
    match checked {
        Ok(()) => Ok(Output::Message("Success".to_owned()).into()),
        Err(why) => Err(Failure::invalid_login(name, &why)),
    }
}

pub fn set_tags(node: &Node, request: &Request) -> Result {
    let user = operations(node).user(arg(request, 0)?).map_err(worded)?;
    let tags = Vec::from_iter(request.args.iter().skip(1).map(String::as_str));
    changed(user.update(None, Some(&tags)))
}

pub fn list(node: &Node) -> Result {
    let topology = node.topology();
    let users = topology.users();
    let users = users.map(|user| vec![json!(user.name), json!(user.tags)]);
    rows(&leveret_ctl::fixed_columns::USERS, users.collect())
}

/// `set_user_limits`: merges the new limits into the existing ones.
pub fn set_limits(node: &Node, request: &Request) -> Result {
    let user = operations(node).user(arg(request, 0)?).map_err(as_term)?;
    let mut result = user.set_limits(json_object(arg(request, 1)?, "user limits not an object")?);
    if let Err(OperationError::Refused(refusal)) = &mut result {
        // rabbitmqctl prints this heading only for policies and parameters.
        let text = refusal.text.trim_start_matches("Validation failed\n\n");
        refusal.text = text.trim_end().to_owned();
    }
    changed(result)
}

pub fn clear_limits(backend: CliBackend<'_>, request: &Request) -> Result {
    let user = operations(backend)
        .user(arg(request, 0)?)
        .map_err(as_term)?;
    changed(match arg(request, 1)? {
        "all" => user.clear_limits(),
        limit => user.clear_limit(limit),
    })
}

pub fn list_limits(node: &Node, request: &Request) -> Result {
    let text = |limits| Value::Object(limits).to_string();
    if request.flag("global") {
        let topology = node.topology();
        let limited = topology.users().filter_map(|user| {
            let limits = named_limits(user.limits);
            (!limits.is_empty()).then(|| vec![json!(user.name), json!(text(limits))])
        });
        return rows(&leveret_ctl::fixed_columns::USER_LIMITS, limited.collect());
    }
    let user = operations(node).user(request.option("user").unwrap_or("guest"));
    Ok(Output::Message(text(user.map_err(as_term)?.limits)).into())
}

/// `list_node_auth_attempt_stats [--by-source]`: this node's login attempts by protocol.
pub fn attempts(node: &Node, request: &Request) -> Result {
    let by_source = request.flag("by-source");
    let source: &[&str] = if by_source {
        &["remote_address", "username"]
    } else {
        &[]
    };
    let numbers = leveret_ctl::fixed_columns::AUTH_ATTEMPTS;
    let columns: Vec<String> = source
        .iter()
        .chain(&numbers)
        .map(|c| (*c).to_owned())
        .collect();
    let row = |l: LoginReport| {
        let from = l.from.map(|(address, user)| [json!(address), json!(user)]);
        let counts = [l.succeeded + l.failed, l.failed, l.succeeded].map(|n| json!(n));
        let cells = from.into_iter().flatten().chain([json!(l.protocol)]);
        cells.chain(counts).collect()
    };
    let all = node.logins().report(by_source).into_iter();
    let rows: Vec<Vec<Value>> = all.map(row).collect();
    let object = |row: &Vec<Value>| -> Map<String, Value> {
        columns.iter().cloned().zip(row.iter().cloned()).collect()
    };
    let attempts: Vec<_> = rows.iter().map(object).collect();
    let value = json!({"result": "ok", "node": node.name(), "attempts": attempts});
    let headers = !request.flag("silent") && !request.flag("no-table-headers");
    let text = table(&columns, &rows, headers);
    Ok(Output::Report { text, value }.into())
}
