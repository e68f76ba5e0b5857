//! The rules for logins that `leveret config check` states, because they can lock a client out and
//! no line of the configuration shows them.

use leveret_config::{BackendKind, Config};
use leveret_topology::GUEST;

/// One line for each rule that applies to `config`.
pub(super) fn lines(config: &Config) -> Vec<String> {
    let is_given = |name: &str| config.given.iter().any(|(key, _)| key == name);
    let access = &config.access;
    let mut lines = Vec::new();
    for user in &access.loopback_users {
        let anonymous = if user == GUEST {
            ", and anonymous clients,"
        } else {
            ""
        };
        lines.push(format!(
            "The user `{}`{anonymous} can log in only directly from this host: not through a proxy, \
             from another site's page or under another host name. `loopback_users.{0} = false` \
             lifts that.",
            user.escape_debug()
        ));
    }
    if access.generates_password && config.definitions.path.is_none() {
        lines.push(format!(
            "An empty node creates the user `{}`, and prints its random password once.",
            access.default_user
        ));
    }
    if config.auth.uses(BackendKind::Http) && !is_given("auth_http.http_method") {
        lines.push(
            "The HTTP backend sends POST requests. A service that takes only GET needs \
             `auth_http.http_method = get`."
                .to_owned(),
        );
    }
    if config.auth.uses(BackendKind::OAuth2) {
        let keys = config.given.iter().map(|(key, _)| key);
        let issuers =
            keys.filter(|key| key.starts_with("auth_oauth2.") && key.ends_with(".issuer"));
        lines.extend(issuers.map(|key| {
            format!(
                "A token is refused unless its `iss` is the issuer in `{}`.",
                key.escape_debug()
            )
        }));
    }
    lines
}
