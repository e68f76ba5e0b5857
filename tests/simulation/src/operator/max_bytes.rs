//! Sets the limit `max-bytes` on the clients' virtual host, and removes it again.
//!
//! The clients' checks then find a message that a block has lost or reordered, and a publisher that
//! stays blocked.

use super::Procedure;
use crate::world::DisturbanceKind;

pub(super) const OUTCOMES: [&str; 1] = ["max-bytes"];

/// The longest time for which the limit stays, unless a fault delays its removal.
const LIMITED_MS_MAX: u64 = 4000;
/// The time within which a node notices the removal.
const UNBLOCK_MS: u64 = 200;

impl Procedure {
    pub(super) async fn limit_bytes(&self) {
        let max_bytes = self.pick(&[0, 1000, 100_000]).unwrap_or_default();
        let limits = format!(r#"{{"max-bytes":{max_bytes}}}"#);
        // A block delays publishes and the acks behind them, as an alarm does.
        let _blocked = self.world.disturb(None, DisturbanceKind::Other);
        let set = self
            .ctl(self.member(), &["set_vhost_limits", &limits])
            .await;
        self.pause(LIMITED_MS_MAX).await;
        // A command that has failed may have taken effect.
        self.insist_on(&["set_vhost_limits", "{}"]).await;
        self.world.sleep(UNBLOCK_MS).await;
        if set.is_ok() {
            self.completed("max-bytes");
        }
    }
}
