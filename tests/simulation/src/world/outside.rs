//! A standalone broker beside the nodes under test. No fault reaches it.

use std::sync::Arc;

use leveret::server::run_node;
use leveret_config::Config;
use leveret_node::Presence;
use tokio::runtime::Handle;

use super::process::{ControlSlot, HTTP_IP};
use super::{DATA_DIR, World};
use crate::host::new_process;

/// The machine of that broker.
pub(crate) const OUTSIDE: usize = 90;

impl World {
    pub(crate) async fn start_outside_broker(&self) {
        let settings = format!(
            "leveret.data_dir = {DATA_DIR}
             leveret.node_name = leveret@n{OUTSIDE}
             leveret.busy_poll = false
             listeners.tcp.default = 0.0.0.0:5672
             {HTTP_IP} = 0.0.0.0
             prometheus.tcp = none
             loopback_users = none
             journal.segment_size_bytes = 1MiB"
        );
        let world = self.clone();
        new_process(OUTSIDE, &Arc::default()).spawn(async move {
            let config = Config::from_text(&settings, "simulation").expect("valid settings");
            let (signals, frontend) = (Box::pin(std::future::pending()), ControlSlot::default());
            let exit = run_node(
                config,
                Presence::Here,
                signals,
                &Handle::current(),
                &frontend,
            );
            world.fail(
                "a healthy node exits",
                format_args!("n{OUTSIDE}: {:?}", exit.err()),
            );
        });
        self.wait_until(u64::MAX, || self.is_listening(OUTSIDE))
            .await;
    }
}
