//! Users and their limits.

use leveret_ctl::format::table;
use leveret_ctl::offline::try_salt;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::LoginReport;
use leveret_node::Node;
use leveret_topology::{Command, DeleteUser, Name, PasswordHash, PutUser, SetUserLimits, User};
use serde_json::{Map, Value, json};

use super::{Result, arg, json_object, propose, propose_or, refused, rows};

/// Checks a new password against the configured rules, and hashes it.
fn hash(node: &Node, password: &str) -> Result<PasswordHash> {
    let checked = node.rules().check_password(password);
    checked.map_err(|why| Failure::new(exit::SOFTWARE, why.to_string()))?;
    Ok(PasswordHash::new(
        password,
        try_salt()?,
        node.rules().password_hashing(),
    ))
}

fn put(name: &str) -> PutUser {
    PutUser {
        name: Name::from(name),
        password: None,
        tags: None,
        must_be_new: false,
        must_exist: true,
    }
}

fn no_user(name: &str) -> Failure {
    Failure::new(exit::NO_USER, format!("User \"{name}\" does not exist"))
}

/// The raw Erlang term that rabbitmqctl prints where a command has no message for this error.
pub(super) fn no_such_user(name: &str) -> Failure {
    Failure::new(exit::UNAVAILABLE, format!("{{:no_such_user, \"{name}\"}}"))
}

fn user(node: &Node, name: &str, otherwise: fn(&str) -> Failure) -> Result<User> {
    let user = node.topology().user(name).cloned();
    user.ok_or_else(|| otherwise(name))
}

pub fn add(node: &Node, request: &Request) -> Result {
    let (name, password) = (arg(request, 0)?, arg(request, 1)?);
    if name.is_empty() {
        let text = "user cannot be an empty string";
        return Err(Failure::new(exit::DATA_ERROR, text));
    }
    let exists = format!("User \"{name}\" already exists");
    if node.topology().user(name).is_some() {
        return Err(Failure::new(exit::SOFTWARE, exists));
    }
    let put = PutUser {
        password: Some(hash(node, password)?),
        tags: Some(Vec::new()),
        must_be_new: true,
        must_exist: false,
        ..put(name)
    };
    propose(node, Command::PutUser(put))
}

pub fn delete(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    user(node, name, no_user)?;
    let delete = DeleteUser {
        name: Name::from(name),
    };
    propose(node, Command::DeleteUser(delete))
}

pub fn change_password(node: &Node, request: &Request) -> Result {
    let (name, password) = (arg(request, 0)?, arg(request, 1)?);
    user(node, name, no_user)?;
    let put = PutUser {
        password: Some(hash(node, password)?),
        ..put(name)
    };
    propose(node, Command::PutUser(put))
}

pub fn clear_password(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    user(node, name, no_such_user)?;
    let put = PutUser {
        password: Some(PasswordHash::default()),
        ..put(name)
    };
    propose(node, Command::PutUser(put))
}

pub fn authenticate(node: &Node, request: &Request) -> Result {
    let (name, password) = (arg(request, 0)?, arg(request, 1)?);
    let api = node.extension::<leveret_management::ApiSlot>().get();
    let checked = match node.rules().auth().zip(api) {
        Some((auth, api)) => api.check_login(auth, name, password),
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
    let name = arg(request, 0)?;
    user(node, name, no_user)?;
    let tags = request.args.iter().skip(1);
    let put = PutUser {
        tags: Some(tags.map(|tag| Name::from(tag.as_str())).collect()),
        ..put(name)
    };
    propose(node, Command::PutUser(put))
}

pub fn list(node: &Node) -> Result {
    let topology = node.topology();
    let users = topology.users();
    let users = users.map(|user| vec![json!(user.name), json!(user.tags)]);
    rows(&["user", "tags"], users.collect())
}

fn limits(user: &User) -> Map<String, Value> {
    match json!(user.limits) {
        Value::Object(limits) => limits,
        _ => Map::new(),
    }
}

fn replace_limits(node: &Node, user: &str, limits: Map<String, Value>) -> Result {
    let set = SetUserLimits {
        user: Name::from(user),
        limits,
    };
    propose_or(node, Command::SetUserLimits(set), |refusal| {
        // Strip the "Validation failed" header, which only policies and parameters print.
        let text = refusal.text.trim_start_matches("Validation failed\n\n");
        let text = text.trim_end().to_owned();
        refused(leveret_topology::Refusal { text, ..refusal })
    })
}

/// `set_user_limits`: merges the new limits into the existing ones.
pub fn set_limits(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    let user = user(node, name, no_such_user)?;
    let mut all = limits(&user);
    all.extend(json_object(arg(request, 1)?, "user limits not an object")?);
    replace_limits(node, name, all)
}

pub fn clear_limits(node: &Node, request: &Request) -> Result {
    let (name, limit) = (arg(request, 0)?, arg(request, 1)?);
    let user = user(node, name, no_such_user)?;
    let mut left = limits(&user);
    if limit == "all" {
        left.clear();
    } else {
        left.remove(limit);
    }
    replace_limits(node, name, left)
}

pub fn list_limits(node: &Node, request: &Request) -> Result {
    let text = |user: &User| Value::Object(limits(user)).to_string();
    if request.flag("global") {
        let topology = node.topology();
        let limited = topology.users().filter(|user| !limits(user).is_empty());
        let limited = limited.map(|user| vec![json!(user.name), json!(text(user))]);
        return rows(&["user", "limits"], limited.collect());
    }
    let user = user(
        node,
        request.option("user").unwrap_or("guest"),
        no_such_user,
    )?;
    Ok(Output::Message(text(&user)).into())
}

/// `list_node_auth_attempt_stats [--by-source]`: this node's login attempts by protocol.
pub fn attempts(node: &Node, request: &Request) -> Result {
    let by_source = request.flag("by-source");
    let source: &[&str] = match by_source {
        true => &["remote_address", "username"],
        false => &[],
    };
    let numbers = [
        "protocol",
        "auth_attempts",
        "auth_attempts_failed",
        "auth_attempts_succeeded",
    ];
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
