//! Permissions and topic permissions.

use leveret_ctl::fixed_columns::{
    PERMISSIONS, TOPIC_PERMISSIONS, USER_PERMISSIONS, USER_TOPIC_PERMISSIONS,
};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{OperationError, PermissionKind, PermissionsHandle};
use leveret_node::Node;
use serde_json::{Value, json};

use super::operations::{CliBackend, as_term, changed, operations, worded};
use super::{Result, arg, rows};

/// Finds the user and the virtual host. The permission commands do not quote a missing name.
fn find<'a>(
    node: impl Into<CliBackend<'a>>,
    request: &Request,
) -> Result<PermissionsHandle<CliBackend<'a>>> {
    let found = operations(node).permissions(arg(request, 0)?, request.vhost());
    let missing = |code, kind, name| Failure::new(code, format!("{kind} {name} does not exist"));
    found.map_err(|error| match error {
        OperationError::NoUser(name) => missing(exit::NO_USER, "User", name),
        OperationError::NoVhost(name) => missing(exit::UNAVAILABLE, "Virtual host", name),
        other => worded(other),
    })
}

/// The output of a change of permissions, after which `routes` exceed them.
fn warn_of_routes(node: &Node, routes: Vec<String>) -> Result {
    if routes.is_empty() {
        return Ok(Output::Done.into());
    }
    let warning = "the user has built routes that exceed its permissions. They keep working for \
                   other users, but its own requests that need them are refused. Delete them, or \
                   build them again as an administrator";
    let line = |route: &String| format!("  {}\n", route.replace(char::is_control, "?"));
    let lines: String = routes.iter().map(line).collect();
    let report = Output::Report {
        text: format!("Warning: {warning}:\n{lines}"),
        value: json!({"node": node.name(), "result": "ok", "warning": warning, "routes": routes}),
    };
    Ok(report.into())
}

fn set_patterns(node: &Node, request: &Request) -> Result<Vec<String>> {
    let permissions = find(node, request)?;
    let set = permissions.set(arg(request, 1)?, arg(request, 2)?, arg(request, 3)?);
    set.map_err(worded)
}

pub fn set(node: &Node, request: &Request) -> Result {
    warn_of_routes(node, set_patterns(node, request)?)
}

/// `set_permissions_globally`: sets the same permissions in each virtual host that exists now.
pub fn set_globally(node: &Node, request: &Request) -> Result {
    let vhosts = Vec::from_iter(
        node.topology()
            .vhosts()
            .map(|vhost| vhost.name().to_string()),
    );
    let mut in_vhost = request.clone();
    let mut routes = Vec::new();
    for vhost in vhosts {
        in_vhost.options.insert("vhost".to_owned(), vhost.clone());
        for route in set_patterns(node, &in_vhost)? {
            routes.push(format!("in vhost '{vhost}', {route}"));
        }
    }
    warn_of_routes(node, routes)
}

pub fn clear(backend: CliBackend<'_>, request: &Request) -> Result {
    changed(find(backend, request)?.clear())
}

pub fn set_topic(node: &Node, request: &Request) -> Result {
    let permissions = find(node, request)?;
    let set = permissions.set_topic(arg(request, 1)?, arg(request, 2)?, arg(request, 3)?);
    warn_of_routes(node, set.map_err(worded)?)
}

pub fn clear_topic(backend: CliBackend<'_>, request: &Request) -> Result {
    changed(find(backend, request)?.clear_topic(request.arg(1)))
}

pub fn list(node: &Node, request: &Request, kind: PermissionKind) -> Result {
    let items = operations(node).list_permissions(kind, None, Some(request.vhost()));
    table(
        [PERMISSIONS, TOPIC_PERMISSIONS],
        kind,
        &items.map_err(worded)?,
    )
}

pub fn list_of_user(node: &Node, request: &Request, kind: PermissionKind) -> Result {
    let items = operations(node).list_permissions(kind, Some(arg(request, 0)?), None);
    table(
        [USER_PERMISSIONS, USER_TOPIC_PERMISSIONS],
        kind,
        &items.map_err(as_term)?,
    )
}

fn table(
    [of_resources, of_topics]: [[&str; 4]; 2],
    kind: PermissionKind,
    items: &[Value],
) -> Result {
    let columns = match kind {
        PermissionKind::Resource => of_resources,
        PermissionKind::Topic => of_topics,
    };
    let row = |item: &Value| Vec::from(columns.map(|column| item[column].clone()));
    rows(&columns, items.iter().map(row).collect())
}
