//! The field `deduplication` of a queue or an exchange.

use leveret_stats::DedupReport;
use serde_json::{Map, Value, json};

use crate::call::Call;

/// Adds the sets of keys in the request's virtual host that `is_own` accepts, if there are any.
pub(super) fn put(
    item: &mut Map<String, Value>,
    call: &Call,
    is_own: impl Fn(&DedupReport) -> bool,
) {
    let mut sets = call.api.messages.dedup_reports(call.vhost());
    sets.retain(is_own);
    if !sets.is_empty() {
        item.insert("deduplication".to_owned(), json!(sets));
    }
}
