//! The view of calls.

use serde_json::json;

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

/// `GET /calls/{vhost}`. Methods and ids come from messages, so a monitoring user also needs access
/// to the virtual host.
pub(crate) fn get(call: &Call) -> Result {
    if !call.caller.is_admin() && !call.caller.enters(&call.topology(), call.vhost()) {
        return Err(Failure::not_authorised(
            "User not authorised to access virtual host",
        ));
    }
    call.parent_vhost()?;
    let source = call.api.call_source.get().ok_or_else(Failure::missing)?;
    call.one(json!(source.summary(call.vhost(), call.query("id"))))
}

/// `PUT` switches the view on, and `DELETE` switches it off.
pub(crate) fn switch(call: &Call) -> Result {
    call.api.call_source.get().ok_or_else(Failure::missing)?;
    call.parent_vhost()?.set_call_view(call.method == "PUT")?;
    Ok(Reply::Done)
}
