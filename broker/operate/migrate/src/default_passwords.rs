//! Keeps a migration from bringing the default password back to the destination.

use std::collections::BTreeSet;
use std::time::Duration;

use leveret_topology::{GUEST, HashingAlgorithm, ImportOptions, ImportPlan};
use serde_json::{Value, json};

use super::http::Http;
use super::text;

/// A later step reports a destination that does not answer.
const USERS_TIMEOUT: Duration = Duration::from_secs(5);

/// Those of the exported `users` who have the default password.
fn with_default_password(users: &Value) -> BTreeSet<String> {
    let options = ImportOptions {
        vhost: None,
        user: None,
        salt: &mut Default::default,
    };
    let file = json!({ "users": users }).to_string();
    let plan = ImportPlan::new(&file, options, HashingAlgorithm::default()).unwrap_or_default();
    let commands = plan.steps.iter().map(|step| &step.command);
    commands
        .filter_map(|command| Some(command.gives_default_password()?.to_string()))
        .collect()
}

/// Removes `guest` from an export if that would give it the default password at the destination.
/// Returns a remark about it, and about each other user who gets that password.
pub(super) async fn hold_back(export: &mut Value, destination: &Http) -> Vec<String> {
    let at_source = with_default_password(&export["users"]);
    if at_source.is_empty() {
        return Vec::new();
    }
    let users = tokio::time::timeout(USERS_TIMEOUT, destination.get("/users")).await;
    let users = users.ok().and_then(Result::ok).unwrap_or_default();
    let mut remarks = Vec::new();
    for user in at_source.difference(&with_default_password(&users)) {
        if user != GUEST {
            remarks.push(format!(
                "user {user} is imported with the default password, which everybody knows: change it"
            ));
            continue;
        }
        for (section, field) in [
            ("users", "name"),
            ("permissions", "user"),
            ("topic_permissions", "user"),
        ] {
            if let Some(Value::Array(items)) = export.get_mut(section) {
                items.retain(|item| text(item, field) != GUEST);
            }
        }
        remarks.push(format!(
            "user {GUEST} is left out, with its permissions, as it has the default password at the \
             source: give its clients another user"
        ));
    }
    remarks
}
