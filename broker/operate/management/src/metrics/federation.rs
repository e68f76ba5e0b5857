//! Metrics of the federation links that run on this node.

use leveret_stats::LinkState;

use super::text::{Text, labels};
use crate::api::Api;
use crate::subjects::Reach;

pub(super) fn write(text: &mut Text, api: &Api) {
    let links = api.links.federation_links(Reach::Here);
    let name = "federation_links";
    text.head(name, "gauge", "Number of federation links");
    for state in LinkState::ALL {
        let count = links.iter().filter(|link| link.state == state).count();
        text.line(name, &labels(&[("status", state.as_str())]), count);
    }
}
