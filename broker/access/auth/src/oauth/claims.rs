//! A resource server's rules for reading a token's claims: expiry, user name and scopes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use leveret_config::ResourceServerSettings;
use serde_json::Value;

use super::inherited;
use super::jwt::Claims;
use super::scopes::{Scopes, wildcard_matches};
use crate::backend::{Denial, Grant, refused};

const SCOPES_MAX: usize = 2048;
/// The scopes of Keycloak's requesting party tokens.
const PARTY_SCOPES: &str = "authorization.permissions.scopes";
const TAGS: [&str; 4] = ["administrator", "monitoring", "management", "policymaker"];

pub(super) struct ResourceServer {
    pub(super) id: String,
    pub(super) verifies_audience: bool,
    pub(super) requires_expiry: bool,
    prefix: String,
    uses_regex: bool,
    /// The `type` of the rich authorization requests that count.
    details_type: Option<String>,
    scope_paths: Vec<String>,
    aliases: HashMap<String, String>,
    name_claims: Vec<String>,
}

/// The strings of a list, or the words of a string.
pub(super) fn words(value: Option<&Value>) -> Vec<&str> {
    match value {
        Some(Value::String(text)) => text.split_whitespace().collect(),
        Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

impl ResourceServer {
    /// A key that `own` lacks comes from `root`.
    pub(super) fn new(
        id: &str,
        own: &ResourceServerSettings,
        root: &ResourceServerSettings,
    ) -> ResourceServer {
        let aliases = own.scope_aliases.or(&root.scope_aliases).iter();
        let aliases = aliases.filter_map(|(name, entry)| {
            let alias = entry.alias.as_deref().unwrap_or(name);
            Some((alias.to_owned(), entry.scope.clone()?))
        });
        let preferred = &own.preferred_username_claims;
        let preferred = preferred.or(&root.preferred_username_claims).values();
        let name_claims = preferred.map(String::as_str).chain(["sub", "client_id"]);
        let paths = inherited(&own.additional_scopes_key, &root.additional_scopes_key);
        let paths = paths.unwrap_or_default().split_whitespace();
        let prefix = inherited(&own.scope_prefix, &root.scope_prefix);
        let details_type = inherited(&own.resource_server_type, &root.resource_server_type);
        ResourceServer {
            id: id.to_owned(),
            verifies_audience: own.verify_aud.or(root.verify_aud).unwrap_or(true),
            requires_expiry: own.require_exp.or(root.require_exp).unwrap_or(true),
            prefix: prefix.map_or_else(|| format!("{id}."), str::to_owned),
            uses_regex: own.uses_regex.or(root.uses_regex).unwrap_or(false),
            details_type: details_type.map(str::to_owned),
            scope_paths: paths.chain([PARTY_SCOPES]).map(str::to_owned).collect(),
            aliases: aliases.collect(),
            name_claims: name_claims.map(str::to_owned).collect(),
        }
    }

    /// Reads the claims of a verified token.
    pub(super) fn grant(&self, claims: &Claims) -> Result<Grant, Denial> {
        let expires_s = claims.get("exp").and_then(Value::as_f64);
        let scopes = self.scopes(claims);
        if scopes.len() > SCOPES_MAX {
            return Err(refused(format!(
                "the token has more than {SCOPES_MAX} scopes"
            )));
        }
        let tags = scopes.iter().filter_map(|scope| scope.strip_prefix("tag:"));
        let mut names = self
            .name_claims
            .iter()
            .filter_map(|name| claims.get(name)?.as_str());
        let grant = Grant {
            user: names.next().unwrap_or("unknown").to_owned(),
            tags: tags.map(str::to_owned).collect(),
            authorizer: Some(Arc::new(Scopes::new(&scopes, claims, self.uses_regex))),
            expires_ms: expires_s.map(|seconds| (seconds * 1000.0) as u64),
            is_token: true,
        };
        grant.unexpired()
    }

    /// The scopes of this resource server, without their prefix.
    fn scopes(&self, claims: &Claims) -> BTreeSet<String> {
        let mut all: Vec<String> = words(claims.get("scope"))
            .into_iter()
            .map(str::to_owned)
            .collect();
        for path in &self.scope_paths {
            // A claim's own name may contain dots, as the URLs of Auth0 do.
            let steps: Vec<&str> = if claims.contains_key(path) {
                vec![path]
            } else {
                path.split('.').collect()
            };
            if let Some((first, rest)) = steps.split_first()
                && let Some(value) = claims.get(*first)
            {
                self.collect(value, rest, &mut all);
            }
        }
        let aliased = all.iter().filter_map(|scope| self.aliases.get(scope));
        let aliased = aliased.flat_map(|scopes| scopes.split_whitespace());
        let own = all.iter().map(String::as_str).chain(aliased);
        let own = own.filter_map(|scope| scope.strip_prefix(&self.prefix));
        own.map(str::to_owned)
            .chain(self.detailed_scopes(claims))
            .collect()
    }

    /// Adds the scopes at `path` below `value`. A list on the way stands for each of its items.
    fn collect(&self, value: &Value, path: &[&str], scopes: &mut Vec<String>) {
        match (value, path) {
            (Value::Object(by_server), []) => {
                let own = words(by_server.get(&self.id)).into_iter();
                scopes.extend(own.map(|scope| format!("{}.{scope}", self.id)));
            }
            (_, []) => scopes.extend(words(Some(value)).into_iter().map(str::to_owned)),
            (Value::Array(items), _) => items
                .iter()
                .for_each(|item| self.collect(item, path, scopes)),
            (_, [first, rest @ ..]) => {
                if let Some(inner) = value.get(first) {
                    self.collect(inner, rest, scopes);
                }
            }
        }
    }

    /// The scopes of a rich authorization request (RFC 9396), in RabbitMQ's format.
    fn detailed_scopes(&self, claims: &Claims) -> Vec<String> {
        let details = claims
            .get("authorization_details")
            .and_then(Value::as_array);
        let mut scopes = Vec::new();
        for detail in details.into_iter().flatten() {
            let kind = detail.get("type").and_then(Value::as_str);
            if kind.is_none() || kind != self.details_type.as_deref() {
                continue;
            }
            let locations = match detail.get("locations") {
                Some(Value::String(only)) => vec![only.as_str()],
                several => words(several),
            };
            for pattern in locations.into_iter().filter_map(|text| self.location(text)) {
                for action in words(detail.get("actions")) {
                    match action {
                        "configure" | "write" | "read" => {
                            scopes.push(format!("{action}:{pattern}"))
                        }
                        tag if TAGS.contains(&tag) => scopes.push(format!("tag:{tag}")),
                        _ => {}
                    }
                }
            }
        }
        scopes
    }

    /// Turns `cluster:c/vhost:v/queue:q` into `v/q/*`, if the cluster is this resource server.
    fn location(&self, location: &str) -> Option<String> {
        let parts: HashMap<&str, &str> = location
            .split('/')
            .filter_map(|part| part.split_once(':'))
            .collect();
        let part = |name: &str| parts.get(name).copied();
        let name = match (part("queue"), part("exchange")) {
            (Some(queue), Some(exchange)) if queue != exchange => return None,
            (queue, exchange) => queue.or(exchange),
        };
        let pattern = [part("vhost"), name, part("routing-key")].map(|part| part.unwrap_or("*"));
        wildcard_matches(part("cluster")?, &self.id).then(|| pattern.join("/"))
    }
}
