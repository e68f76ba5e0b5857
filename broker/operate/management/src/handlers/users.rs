//! Users.

use leveret_topology::json_input::TAGS_MAX;
use leveret_topology::{HashingAlgorithm, PasswordHash, User, check_pattern};
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};

fn value(user: &User) -> Value {
    json!({
        "name": user.name,
        "password_hash": user.password.to_base64(),
        "hashing_algorithm": user.password.algorithm().as_str(),
        "tags": user.tags,
        "limits": user.limits,
    })
}

pub fn list(call: &Call) -> Result {
    let users = call.topology().users().map(value).collect();
    call.list(users, &["name"])
}

pub(crate) fn list_without_permissions(call: &Call) -> Result {
    let topology = call.topology();
    let enters_any = |user: &User| {
        let mut all = topology.vhosts().flat_map(|vhost| vhost.permissions());
        all.any(|(name, _)| *name == user.name)
    };
    let users = topology.users().filter(|user| !enters_any(user));
    let users = users.map(value).collect();
    drop(topology);
    call.list(users, &["name"])
}

pub fn get(call: &Call) -> Result {
    let user = call.topology().user(call.param("user")).map(value);
    call.one(user.ok_or_else(Failure::missing)?)
}

/// Parses user or virtual host tags from a list or a comma-separated string.
pub(crate) fn tags(value: &Value) -> Result<Vec<&str>> {
    let tags: Option<Vec<&str>> = match value {
        Value::String(text) => Some(text.split(',').take(TAGS_MAX + 1).collect()),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        _ => None,
    };
    if tags.as_ref().is_some_and(|tags| tags.len() > TAGS_MAX) {
        return Err(Failure::bad_request(format!("more than {TAGS_MAX} tags")));
    }
    tags.ok_or_else(|| Failure::bad_request("tags are neither a text nor a list of texts"))
}

/// The body's `tags`, or else those that its flag `administrator` stands for.
fn user_tags(body: &Map<String, Value>) -> Result<Vec<&str>> {
    if let Some(given) = body.get("tags") {
        return tags(given);
    }
    let is_administrator = json::optional_flag(body, "administrator")?
        .ok_or_else(|| Failure::bad_request("tags_not_present"))?;
    Ok(Vec::from_iter(is_administrator.then_some("administrator")))
}

/// The hash function of a password hash that names none.
fn configured_hashing(call: &Call) -> HashingAlgorithm {
    let name = call.api.config().restrictions.passwords.hashing;
    name.and_then(HashingAlgorithm::from_name)
        .unwrap_or_default()
}

/// Whether the user has the tag `protected`, with which only the CLI may change it.
pub(super) fn is_protected(call: &Call, name: &str) -> bool {
    let topology = call.topology();
    topology
        .user(name)
        .is_some_and(|user| user.has_tag("protected"))
}

fn password(call: &Call, body: &Map<String, Value>) -> Result<PasswordHash> {
    let named = match json::optional_text(body, "hashing_algorithm")? {
        None => None,
        Some(name) => Some(
            HashingAlgorithm::from_name(name)
                .ok_or_else(|| Failure::bad_request(json!(["unknown_hashing_algorithm", name])))?,
        ),
    };
    match (body.get("password"), body.get("password_hash")) {
        (Some(password), None) => {
            let password = json::text(password, "password")?;
            let salt = call.api.metadata.salt();
            let fresh = call.operations().new_password(password, salt, named)?;
            // Tools send the password that they know with every change, which must not end a
            // rotation.
            let topology = call.topology();
            let kept = topology.user(call.param("user")).filter(|user| {
                (user.old_password.is_some() || user.password.algorithm() == fresh.algorithm())
                    && user.hash_of(password.as_bytes()).is_some()
            });
            Ok(kept.map_or(fresh, |user| user.password.clone()))
        }
        (None, Some(hash)) => {
            let hash = json::text(hash, "password_hash")?;
            let algorithm = named.unwrap_or_else(|| configured_hashing(call));
            PasswordHash::from_base64(hash, algorithm)
                .ok_or_else(|| Failure::bad_request(json!(["not_base64", hash])))
        }
        (None, None) => Ok(PasswordHash::default()),
        (Some(_), Some(_)) => {
            let reason = "only one of password, password_hash can be given";
            Err(Failure::bad_request(reason))
        }
    }
}

/// The body's `limits`, if it has any.
fn limits(body: &Map<String, Value>) -> Result<Option<&Map<String, Value>>> {
    let malformed =
        || Failure::bad_request("limits are whole numbers named max-connections and max-channels");
    let given = match body.get("limits") {
        Some(Value::Object(given)) if !given.is_empty() => given,
        None | Some(Value::Null | Value::Object(_)) => return Ok(None),
        // Erlang writes an empty map as an empty list.
        Some(Value::Array(none)) if none.is_empty() => return Ok(None),
        Some(_) => return Err(malformed()),
    };
    let is_valid = |(name, value): (&String, &Value)| {
        matches!(name.as_str(), "max-connections" | "max-channels") && value.is_i64()
    };
    if !given.iter().all(is_valid) {
        return Err(malformed());
    }
    Ok(Some(given))
}

/// The body's `permissions`: each virtual host with its patterns to configure, write and read.
fn permissions<'a>(call: &Call, body: &'a Map<String, Value>) -> Result<Vec<[&'a str; 4]>> {
    let malformed = || Failure::bad_request("permissions are not an object for each virtual host");
    let given = body.get("permissions");
    let Some(all) = given.filter(|value| !value.is_null() && **value != json!([])) else {
        return Ok(Vec::new());
    };
    let grant = |(vhost, grant): (&'a String, &'a Value)| {
        if call.topology().vhost(vhost).is_none() {
            return Err(Failure::bad_request(json!(["no_such_vhost", vhost])));
        }
        let pattern = |name: &'static str| -> Result<&'a str> {
            let [value] = json::fields(grant.as_object().ok_or_else(malformed)?, [name])?;
            let text = json::text(value, name)?;
            check_pattern(text)
                .map_err(|_| Failure::bad_request(json!(["invalid_regexp", text])))?;
            Ok(text)
        };
        Ok([
            vhost.as_str(),
            pattern("configure")?,
            pattern("write")?,
            pattern("read")?,
        ])
    };
    all.as_object()
        .ok_or_else(malformed)?
        .iter()
        .map(grant)
        .collect()
}

/// Creates or changes a user. An existing user gets the body's `permissions` too, so that a retry
/// completes a request that failed after its first command.
pub(crate) fn put(call: &Call) -> Result {
    let name = call.param("user");
    if is_protected(call, name) {
        return Err(Failure::bad_request(
            "Protected users cannot be modified via the HTTP API",
        ));
    }
    let body = call.json()?;
    // Check everything first, so that a bad request changes nothing.
    let (password, tags) = (password(call, &body)?, user_tags(&body)?);
    let (limits, permissions) = (limits(&body)?, permissions(call, &body)?);
    let operations = call.operations();
    let made = if json::flag(&body, "keep_password")? {
        operations.user(name)?.update(None, Some(&tags))?;
        false
    } else {
        operations.put_user(name, password, &tags, body.contains_key("password_hash"))?
    };
    if let Some(limits) = limits {
        operations.user(name)?.set_limits(limits.clone())?;
    }
    for [vhost, configure, write, read] in permissions {
        operations
            .permissions(name, vhost)?
            .set(configure, write, read)?;
    }
    Ok(Reply::Put { made })
}

pub fn delete(call: &Call) -> Result {
    let name = call.param("user");
    if is_protected(call, name) {
        return Err(Failure::bad_request(
            "Protected users cannot be deleted via the HTTP API",
        ));
    }
    call.operations().user(name)?.delete()?;
    Ok(Reply::Done)
}

/// Skips protected users, and stops at the first name that is not a user.
pub(crate) fn bulk_delete(call: &Call) -> Result {
    let body = call.json()?;
    let [names] = json::fields(&body, ["users"])?;
    let names = names
        .as_array()
        .ok_or_else(|| Failure::bad_request(json!(["not_list", "users"])))?;
    let mut deleted = std::collections::BTreeSet::new();
    for name in names {
        let name = json::text(name, "users")?;
        let exists = call.topology().user(name).is_some();
        if !exists {
            return Err(Failure::bad_request(json!(["no_such_user", name])));
        }
        deleted.extend((!is_protected(call, name)).then_some(name));
    }
    for name in deleted {
        call.operations().user(name)?.delete()?;
    }
    Ok(Reply::Done)
}

pub(crate) fn hash_password(call: &Call) -> Result {
    let (password, salt) = (call.param("password"), call.api.metadata.salt());
    let hash = PasswordHash::new(password, salt, configured_hashing(call));
    Ok(Reply::Json(json!({"ok": hash.to_base64()})))
}
