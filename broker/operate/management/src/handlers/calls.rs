//! The view of calls.

use leveret_calls::Summary;
use serde_json::json;

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

/// `GET /calls/{vhost}`.
pub(crate) fn list(call: &Call) -> Result {
    let summary = read(call)?;
    let rows = summary.rows.iter().map(|row| {
        let mut row = json!(row);
        row["incomplete"] = summary.incomplete.into();
        row
    });
    call.list(rows.collect(), &[])
}

/// `GET /calls/{vhost}/summary`.
pub(crate) fn summary(call: &Call) -> Result {
    call.one(json!(read(call)?))
}

fn read(call: &Call) -> std::result::Result<Summary, Failure> {
    if !call.caller.sees_calls(&call.topology(), call.vhost()) {
        return Err(Failure::not_authorised(
            "User not authorised to access virtual host",
        ));
    }
    call.parent_vhost()?;
    Ok(call.api.calls.summary(call.vhost(), call.query("id")))
}

/// `PUT` switches the view on, and `DELETE` switches it off.
pub(crate) fn switch(call: &Call) -> Result {
    call.parent_vhost()?.set_call_view(call.method == "PUT")?;
    Ok(Reply::Done)
}
