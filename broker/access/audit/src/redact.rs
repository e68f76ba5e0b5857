//! Removes secrets from values. The input may be malformed, so a doubtful text is hidden whole.

use serde_json::Value;

/// The replacement of a secret.
pub(crate) const HIDDEN: &str = "[hidden]";

/// Whether the name of a field or command suggests that its value is a secret.
pub(crate) fn is_secret_name(name: &str) -> bool {
    const WORDS: &str = "pass pwd secret token cookie credential authorization private apikey \
        api-key api_key";
    let name = name.to_ascii_lowercase();
    WORDS.split(' ').any(|word| name.contains(word))
}

/// A URI without its user, password and query, and an HTTP URL also without its path, which is often
/// a webhook's secret. Returns `None` if those cannot be told from the rest.
fn bare_uri(uri: &str) -> Option<String> {
    let (scheme, rest) = uri.split_once("://")?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let place = rest.rsplit('@').next()?;
    let host = place.split('/').next()?.rsplit(']').next()?;
    let port = host.split_once(':').map(|(_, port)| port);
    let is_clear = scheme.chars().all(|c| c.is_ascii_alphanumeric())
        && !query.contains('@')
        && !place.contains(['=', '#'])
        && port.is_none_or(|port| port.parse::<u16>().is_ok());
    let is_http = ["http", "https"]
        .iter()
        .any(|http| scheme.eq_ignore_ascii_case(http));
    let shown = if is_http {
        place.split('/').next()?
    } else {
        place
    };
    is_clear.then(|| format!("{scheme}://{shown}"))
}

/// A text without credentials, if it contains a URI.
pub(crate) fn text(text: &str) -> String {
    if text.contains("://") {
        bare_uri(text).unwrap_or_else(|| HIDDEN.to_owned())
    } else {
        text.to_owned()
    }
}

/// Copies the value of the field `name`, without the credentials of URIs and without the fields
/// whose names suggest a secret.
pub fn without_secrets(name: &str, value: &Value) -> Value {
    let is_uri = ["uri", "uris", "url"].iter().any(|end| name.ends_with(end));
    match value {
        _ if is_secret_name(name) => HIDDEN.into(),
        Value::String(it) if is_uri && !it.contains("://") => HIDDEN.into(),
        Value::String(it) => text(it).into(),
        Value::Array(items) => items.iter().map(|it| without_secrets(name, it)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, it)| (text(name), without_secrets(name, it)))
            .collect(),
        other => other.clone(),
    }
}
