//! Metrics of the external authentication backends.

use super::text::{Text, labels};
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    let Some(auth) = api.node.auth() else {
        return;
    };
    let all = auth.status();
    let name = "leveret_auth_backend_requests_total";
    text.head(
        name,
        "counter",
        "Logins and permission checks by backend and outcome",
    );
    for status in &all {
        let counts = [
            ("allowed", status.allowed),
            ("refused", status.refused),
            ("failed", status.failed),
        ];
        for (outcome, count) in counts {
            text.line(
                name,
                &labels(&[("backend", status.backend), ("outcome", outcome)]),
                count,
            );
        }
    }
    let name = "leveret_auth_backend_failing";
    text.head(
        name,
        "gauge",
        "1 if the latest request to the backend failed",
    );
    for status in &all {
        text.line(
            name,
            &labels(&[("backend", status.backend)]),
            u64::from(status.failure.is_some()),
        );
    }
}
