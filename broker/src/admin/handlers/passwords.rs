//! Changes of a user's password, and the clients that still have the old one.

use leveret_ctl::offline::try_salt;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_stats::OldPasswordClient;
use leveret_topology::PasswordHash;
use serde_json::json;

use super::operations::{as_term, operations, worded};
use super::{Result, arg, rows};

/// `change_password [--keep-old]`. Without the switch, only the new password works afterwards.
pub fn change(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    let password = arg(request, 1)?;
    let user = operations(node).user(name).map_err(worded)?;
    let fresh = operations(node).new_password(password, try_salt()?, None);
    let fresh = fresh.map_err(worded)?;
    // A password that the user already has keeps its hash, by which its clients are recognised.
    let stored =
        (node.topology().user(name)).and_then(|user| user.hash_of(password.as_bytes()).cloned());
    if request.flag("keep-old") {
        user.add_password(stored.unwrap_or(fresh)).map_err(worded)?;
        return Ok(Output::Done.into());
    }
    let stored = stored.filter(|stored| stored.algorithm() == fresh.algorithm());
    user.update(Some(stored.unwrap_or(fresh)), None)
        .map_err(worded)?;
    end_old(node, name)
}

pub fn clear(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    let user = operations(node).user(name).map_err(as_term)?;
    user.update(Some(PasswordHash::default()), None)
        .map_err(worded)?;
    end_old(node, name)
}

pub fn clear_old(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    // The command is sent even if this node knows no old password, because it may lag.
    let user = operations(node).user(name).map_err(worded)?;
    user.clear_old_password().map_err(worded)?;
    Ok(warn_of_open_connections(node, name).into())
}

/// Ends an old password that is left because the current hash has not changed.
fn end_old(node: &Node, name: &str) -> Result {
    let has_old = (node.topology().user(name)).is_some_and(|user| user.old_password.is_some());
    if has_old {
        let user = operations(node).user(name).map_err(worded)?;
        user.clear_old_password().map_err(worded)?;
    }
    Ok(warn_of_open_connections(node, name).into())
}

fn warn_of_open_connections(node: &Node, name: &str) -> Output {
    let (clients, _) = node.admin().old_password_clients(Some(name));
    let count = clients.iter().filter(|client| !client.is_accepted).count();
    if count == 0 {
        return Output::Done;
    }
    let warning = format!(
        "open connections of user {name:?} with a password that no longer works: {count}. They keep \
         running, and their next login will fail. list_old_password_clients lists them. If the \
         password has leaked, end them with close_all_user_connections"
    );
    Output::Report {
        text: format!("Warning: {warning}.\n"),
        value: json!({"node": node.name(), "result": "ok", "warning": warning}),
    }
}

/// `list_old_password_clients [USER]`. It fails rather than leave out a node that is up.
pub fn list_old_clients(node: &Node, request: &Request) -> Result {
    let name = request.arg(0);
    if let Some(name) = name {
        operations(node).user(name).map_err(worded)?;
    }
    let (clients, missing) = node.admin().old_password_clients(name);
    if !missing.is_empty() {
        let text = format!(
            "the list would lack the clients of {}. Check that these nodes are reachable, and try \
             again",
            missing.join(", ")
        );
        return Err(Failure::new(exit::TEMPORARY, text));
    }
    let row = |client: OldPasswordClient| {
        vec![
            json!(client.user),
            json!(if client.is_accepted { "old" } else { "ended" }),
            json!(client.node),
            json!(client.protocol),
            json!(client.from),
            json!(client.login_age_s),
            json!(client.connection.unwrap_or_default()),
            json!(client.client_name.unwrap_or_default()),
        ]
    };
    let columns = leveret_ctl::fixed_columns::OLD_PASSWORD_CLIENTS;
    rows(&columns, clients.into_iter().map(row).collect())
}
