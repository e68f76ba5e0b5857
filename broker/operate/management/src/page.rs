//! The management UI and the downloadable `rabbitmqadmin`. The files are embedded in the binary, so
//! they need no network access or installation.
//!
//! The files hold no broker data. The UI gets everything from the API and sends credentials with
//! each request. There is no cookie that a cross-site request could exploit.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, header};

use crate::reply::{empty, typed};

/// The Content Security Policy. It allows only this node's files and API, which blocks scripts
/// injected through a queue name and framing by other sites.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const IMAGE: &str = "image/svg+xml";
/// A content type that makes browsers download the file.
const TOOL: &str = "application/octet-stream";

/// An embedded file: path, content type and body.
#[derive(Debug)]
pub struct File {
    /// Below the page's root; empty for the page itself.
    pub path: &'static str,
    kind: &'static str,
    body: &'static str,
}

macro_rules! files {
    ($($path:literal $kind:ident $name:literal),* $(,)?) => {
        &[$(File { path: $path, kind: $kind, body: include_str!(concat!("../page/", $name)) }),*]
    };
}

/// All files.
pub const FILES: &[File] = files![
    "" HTML "index.html",
    "style.css" STYLE "style.css",
    "icon.svg" IMAGE "icon.svg",
    "main.js" SCRIPT "main.js",
    "address.js" SCRIPT "address.js",
    "action.js" SCRIPT "action.js",
    "api.js" SCRIPT "api.js",
    "chart.js" SCRIPT "chart.js",
    "dom.js" SCRIPT "dom.js",
    "drafts.js" SCRIPT "drafts.js",
    "edit.js" SCRIPT "edit.js",
    "features.js" SCRIPT "features.js",
    "form.js" SCRIPT "form.js",
    "format.js" SCRIPT "format.js",
    "freshness.js" SCRIPT "freshness.js",
    "json.js" SCRIPT "json.js",
    "list.js" SCRIPT "list.js",
    "menu.js" SCRIPT "menu.js",
    "patch.js" SCRIPT "patch.js",
    "plan.js" SCRIPT "plan.js",
    "pointer.js" SCRIPT "pointer.js",
    "progress.js" SCRIPT "progress.js",
    "range.js" SCRIPT "range.js",
    "reasons.js" SCRIPT "reasons.js",
    "sso.js" SCRIPT "sso.js",
    "table.js" SCRIPT "table.js",
    "tabs.js" SCRIPT "tabs.js",
    "views/account.js" SCRIPT "views/account.js",
    "views/actions.js" SCRIPT "views/actions.js",
    "views/activity.js" SCRIPT "views/activity.js",
    "views/streams.js" SCRIPT "views/streams.js",
    "views/admin.js" SCRIPT "views/admin.js",
    "views/bulk.js" SCRIPT "views/bulk.js",
    "views/calls.js" SCRIPT "views/calls.js",
    "views/cluster.js" SCRIPT "views/cluster.js",
    "views/connections.js" SCRIPT "views/connections.js",
    "views/consumers.js" SCRIPT "views/consumers.js",
    "views/deduplication.js" SCRIPT "views/deduplication.js",
    "views/definitions.js" SCRIPT "views/definitions.js",
    "views/doctor.js" SCRIPT "views/doctor.js",
    "views/events.js" SCRIPT "views/events.js",
    "views/exchanges.js" SCRIPT "views/exchanges.js",
    "views/federation.js" SCRIPT "views/federation.js",
    "views/files.js" SCRIPT "views/files.js",
    "views/find.js" SCRIPT "views/find.js",
    "views/get.js" SCRIPT "views/get.js",
    "views/keys.js" SCRIPT "views/keys.js",
    "views/limits.js" SCRIPT "views/limits.js",
    "views/log.js" SCRIPT "views/log.js",
    "views/links.js" SCRIPT "views/links.js",
    "views/message.js" SCRIPT "views/message.js",
    "views/node_charts.js" SCRIPT "views/node_charts.js",
    "views/overview.js" SCRIPT "views/overview.js",
    "views/policies.js" SCRIPT "views/policies.js",
    "views/publish.js" SCRIPT "views/publish.js",
    "views/queues.js" SCRIPT "views/queues.js",
    "views/search.js" SCRIPT "views/search.js",
    "views/shovels.js" SCRIPT "views/shovels.js",
    "views/tracing.js" SCRIPT "views/tracing.js",
    "views/users.js" SCRIPT "views/users.js",
    "cli/" HTML "cli/index.html",
    // The same paths as in RabbitMQ.
    "api/" HTML "api.html",
    "api/index.html" HTML "api.html",
    "cli/index.html" HTML "cli/index.html",
    "cli/rabbitmqadmin" TOOL "cli/rabbitmqadmin",
];

impl File {
    /// The ETag, which changes with the file's content.
    fn tag(&self) -> String {
        format!(
            "\"{:08x}-{:x}\"",
            crc32c::crc32c(self.body.as_bytes()),
            self.body.len()
        )
    }

    /// Serves the file, or 304 if the browser's copy is current.
    pub fn serve(&self, headers: &HeaderMap) -> Response<Body> {
        let tag = self.tag();
        let known = headers.get(header::IF_NONE_MATCH);
        let mut response = if known.is_some_and(|known| known.as_bytes() == tag.as_bytes()) {
            empty(304)
        } else {
            typed(200, self.kind, self.body.as_bytes().to_vec())
        };
        let out = response.headers_mut();
        let mut set = |name, value: &'static str| out.insert(name, HeaderValue::from_static(value));
        set(header::CONTENT_SECURITY_POLICY, POLICY);
        set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        set(header::REFERRER_POLICY, "no-referrer");
        set(header::CACHE_CONTROL, "no-cache");
        if let Ok(tag) = HeaderValue::from_str(&tag) {
            out.insert(header::ETAG, tag);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_script_is_embedded() {
        for file in FILES.iter().filter(|f| f.kind == SCRIPT) {
            for line in file.body.lines().filter(|l| l.starts_with("import ")) {
                let name = line.rsplit('"').nth(1).unwrap_or_default();
                let inside = file.path.contains('/');
                let path = match (name.strip_prefix("../"), name.strip_prefix("./")) {
                    (Some(path), _) if inside => path.to_owned(),
                    (_, Some(path)) if inside => format!("views/{path}"),
                    (_, Some(path)) => path.to_owned(),
                    _ => panic!("{}: {line}", file.path),
                };
                assert!(
                    FILES.iter().any(|f| f.path == path),
                    "{}: {path}",
                    file.path
                );
            }
        }
    }

    #[test]
    fn rabbitmqadmin_version_matches_the_api() {
        let tool = FILES.iter().find(|f| f.kind == TOOL).unwrap();
        let version = format!("VERSION = \"{}\"\n", leveret_topology::RABBITMQ_VERSION);
        assert!(tool.body.contains(&version), "{version}");
    }

    #[test]
    fn matching_etag_gives_304() {
        let file = &FILES[0];
        let first = file.serve(&HeaderMap::new());
        assert_eq!(first.status(), 200);
        let mut headers = HeaderMap::new();
        headers.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(file.serve(&headers).status(), 304);
    }

    #[test]
    fn scripts_never_insert_raw_html() {
        for file in FILES {
            for word in [
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
            ] {
                assert!(!file.body.contains(word), "{}: {word}", file.path);
            }
        }
    }
}
