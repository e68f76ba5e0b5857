//! The Raft groups of a cluster, each with its members and its majority.

use serde_json::json;

use crate::call::Call;
use crate::reply::Result;

pub fn list(call: &Call) -> Result {
    let groups = call.api.cluster.groups();
    call.list(groups.iter().map(|g| json!(g)).collect(), &["group"])
}
