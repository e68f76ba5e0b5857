//! Permissions and topic permissions.

use serde_json::Value;

use crate::call::Call;
use crate::json;
use crate::operations::permissions::PermissionKind::{self, Resource, Topic};
use crate::operations::permissions::PermissionsHandle;
use crate::reply::{Failure, Reply, Result};

/// The permissions of the user and the virtual host in the path, as far as the path names them.
fn selected(call: &Call, kind: PermissionKind) -> Result<Vec<Value>> {
    let (user, vhost) = (call.optional("user"), call.optional("vhost"));
    Ok(call.operations().list_permissions(kind, user, vhost)?)
}

/// Like [`selected`], but fails with 404 if there are none.
fn existing(call: &Call, kind: PermissionKind) -> Result<Vec<Value>> {
    let found = Some(selected(call, kind)?).filter(|items| !items.is_empty());
    found.ok_or_else(Failure::missing)
}

fn permissions(call: &Call) -> Result<PermissionsHandle<&Call>> {
    let found = call
        .operations()
        .permissions(call.param("user"), call.vhost());
    found.map_err(|_| Failure::bad_request("vhost_or_user_not_found"))
}

pub fn list(call: &Call) -> Result {
    call.list(selected(call, Resource)?, &["vhost", "user"])
}

pub fn list_topic(call: &Call) -> Result {
    call.list(selected(call, Topic)?, &["vhost", "user", "exchange"])
}

pub fn get(call: &Call) -> Result {
    let found = selected(call, Resource)?.pop();
    call.one(found.ok_or_else(Failure::missing)?)
}

pub fn get_topic(call: &Call) -> Result {
    call.one(Value::Array(existing(call, Topic)?))
}

pub fn put(call: &Call) -> Result {
    let (permissions, body) = (permissions(call)?, call.json()?);
    let made = selected(call, Resource)?.is_empty();
    let [configure, write, read] = json::fields(&body, ["configure", "write", "read"])?;
    permissions.set(
        json::text(configure, "configure")?,
        json::text(write, "write")?,
        json::text(read, "read")?,
    )?;
    Ok(Reply::Put { made })
}

pub fn delete(call: &Call) -> Result {
    existing(call, Resource)?;
    permissions(call)?.clear()?;
    Ok(Reply::Done)
}

pub fn put_topic(call: &Call) -> Result {
    let (permissions, body) = (permissions(call)?, call.json()?);
    let made = selected(call, Topic)?.is_empty();
    let [exchange, write, read] = json::fields(&body, ["exchange", "write", "read"])?;
    permissions.set_topic(
        json::text(exchange, "exchange")?,
        json::text(write, "write")?,
        json::text(read, "read")?,
    )?;
    Ok(Reply::Put { made })
}

pub fn delete_topic(call: &Call) -> Result {
    existing(call, Topic)?;
    permissions(call)?.clear_topic(call.optional("exchange"))?;
    Ok(Reply::Done)
}
