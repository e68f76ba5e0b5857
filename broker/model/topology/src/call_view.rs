//! The switch of a vhost's view of calls.

use crate::state::VHost;

/// Whether the view of calls is on.
pub fn has_call_view(vhost: &VHost) -> bool {
    vhost.call_view
}
