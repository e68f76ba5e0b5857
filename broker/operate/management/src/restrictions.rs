//! Enforces the configured restrictions of the HTTP API. The error texts are RabbitMQ's.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use leveret_config::{ApiRestrictions, HTTP_BODY_BYTES_MAX};
use leveret_topology::{Command, HashingAlgorithm, ImportOptions, ImportPlan};

use crate::reply::{Failure, Result};
use crate::server::BODY_BYTES_MAX;

/// The Content Security Policy of a response that is no page, unless one is configured.
const DATA_POLICY: &str = "default-src 'none'; frame-ancestors 'none'";
const POLICIES_LOCKED: &str = "Broker settings disallow editing of operator policies.";
const REPLICAS_LOCKED: &str = "Broker settings disallow quorum queue replica operations.";

fn refuse_if(is_locked: bool, reason: &str) -> Result<()> {
    if is_locked {
        Err(Failure::new(405, "method_not_allowed", reason))
    } else {
        Ok(())
    }
}

/// Refuses with 401 if logins with a password are disabled.
pub(crate) fn check_basic_auth(rules: &ApiRestrictions) -> Result<()> {
    if rules.basic_auth_disabled {
        Err(Failure::not_authorised(
            "HTTP access denied: basic auth disabled",
        ))
    } else {
        Ok(())
    }
}

/// Refuses a locked operation with 405. `path` is the route's pattern.
pub(crate) fn check_route(rules: &ApiRestrictions, method: &str, path: &str) -> Result<()> {
    let changes = |prefix| method != "GET" && path.starts_with(prefix);
    refuse_if(
        rules.operator_policies_locked && changes("/operator-policies/"),
        POLICIES_LOCKED,
    )?;
    refuse_if(
        rules.replicas_locked && changes("/queues/quorum/"),
        REPLICAS_LOCKED,
    )
}

/// Refuses with 405 a CLI command that can perform a locked operation.
pub(crate) fn check_verb(rules: &ApiRestrictions, verb: &str) -> Result<()> {
    match verb {
        "set_operator_policy"
        | "clear_operator_policy"
        | "import_definitions"
        | "remove_classic_queue_mirroring_from_policies"
        | "restore"
        | "restore_write" => refuse_if(rules.operator_policies_locked, POLICIES_LOCKED),
        "add_member"
        | "add_replica"
        | "delete_member"
        | "delete_replica"
        | "grow"
        | "shrink"
        | "set_replicas"
        | "grow_to_count"
        | "apply_replica_policies" => refuse_if(rules.replicas_locked, REPLICAS_LOCKED),
        _ => Ok(()),
    }
}

/// Refuses with 405 a definitions file that has an operator policy, if those are locked.
pub(crate) fn check_import(rules: &ApiRestrictions, text: &str, vhost: Option<&str>) -> Result<()> {
    if !rules.operator_policies_locked {
        return Ok(());
    }
    let options = ImportOptions {
        vhost,
        user: None,
        salt: &mut Default::default,
    };
    let plan = ImportPlan::new(text, options, HashingAlgorithm::default())
        .map_err(|e| Failure::bad_request(e.to_string()))?;
    let mut commands = plan.steps.iter().map(|step| &step.command);
    let has_policy =
        commands.any(|command| matches!(command, Command::SetPolicy(set) if set.operator));
    refuse_if(has_policy, POLICIES_LOCKED)
}

/// The maximum size of a request body.
pub(crate) fn body_bytes_max(rules: &ApiRestrictions) -> usize {
    let configured = rules.body_bytes_max;
    configured.map_or(BODY_BYTES_MAX, |bytes| {
        bytes.min(HTTP_BODY_BYTES_MAX) as usize
    })
}

/// Adds the configured headers to a response, and removes those that the settings rule out.
pub(crate) fn set_headers(rules: &ApiRestrictions, response: &mut Response<Body>) {
    if rules.hide_allow_header && response.status() != StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().remove(header::ALLOW);
    }
    let headers = response.headers_mut();
    if rules.basic_auth_disabled {
        // A browser would ask for a password that cannot work.
        headers.remove(header::WWW_AUTHENTICATE);
    }
    for (name, value) in &rules.headers {
        // The configuration has refused values that are not valid in a header.
        let (Ok(name), Ok(value)) = (HeaderName::try_from(*name), HeaderValue::try_from(value))
        else {
            continue;
        };
        // A browser enforces every policy that it receives, so the page keeps its own.
        if name != header::CONTENT_SECURITY_POLICY {
            headers.remove(&name);
        }
        headers.append(name, value);
    }
    let policy = headers.entry(header::CONTENT_SECURITY_POLICY);
    policy.or_insert(HeaderValue::from_static(DATA_POLICY));
}
