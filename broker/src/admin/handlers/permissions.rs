//! Permissions and topic permissions.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{OperationError, PermissionKind, PermissionsHandle};
use leveret_node::Node;
use serde_json::Value;

use super::operations::{CliBackend, as_term, changed, operations, worded};
use super::{Result, arg, rows};

/// Finds the user and the virtual host. The permission commands do not quote a missing name.
fn find<'a>(node: &'a Node, request: &Request) -> Result<PermissionsHandle<CliBackend<'a>>> {
    let found = operations(node).permissions(arg(request, 0)?, request.vhost());
    let missing = |code, kind, name| Failure::new(code, format!("{kind} {name} does not exist"));
    found.map_err(|error| match error {
        OperationError::NoUser(name) => missing(exit::NO_USER, "User", name),
        OperationError::NoVhost(name) => missing(exit::UNAVAILABLE, "Virtual host", name),
        other => worded(other),
    })
}

pub fn set(node: &Node, request: &Request) -> Result {
    changed(find(node, request)?.set(arg(request, 1)?, arg(request, 2)?, arg(request, 3)?))
}

/// `set_permissions_globally`: sets the same permissions in each virtual host that exists now.
pub fn set_globally(node: &Node, request: &Request) -> Result {
    let vhosts = Vec::from_iter(
        node.topology()
            .vhosts()
            .map(|vhost| vhost.name().to_string()),
    );
    let mut in_vhost = request.clone();
    for vhost in vhosts {
        in_vhost.options.insert("vhost".to_owned(), vhost);
        set(node, &in_vhost)?;
    }
    Ok(Output::Done.into())
}

pub fn clear(node: &Node, request: &Request) -> Result {
    changed(find(node, request)?.clear())
}

pub fn set_topic(node: &Node, request: &Request) -> Result {
    changed(find(node, request)?.set_topic(arg(request, 1)?, arg(request, 2)?, arg(request, 3)?))
}

pub fn clear_topic(node: &Node, request: &Request) -> Result {
    changed(find(node, request)?.clear_topic(request.arg(1)))
}

pub fn list(node: &Node, request: &Request, kind: PermissionKind) -> Result {
    let items = operations(node).list_permissions(kind, None, Some(request.vhost()));
    table("user", kind, &items.map_err(worded)?)
}

pub fn list_of_user(node: &Node, request: &Request, kind: PermissionKind) -> Result {
    let items = operations(node).list_permissions(kind, Some(arg(request, 0)?), None);
    table("vhost", kind, &items.map_err(as_term)?)
}

fn table(first_column: &str, kind: PermissionKind, items: &[Value]) -> Result {
    let columns = match kind {
        PermissionKind::Resource => [first_column, "configure", "write", "read"],
        PermissionKind::Topic => [first_column, "exchange", "write", "read"],
    };
    let row = |item: &Value| Vec::from(columns.map(|column| item[column].clone()));
    rows(&columns, items.iter().map(row).collect())
}
