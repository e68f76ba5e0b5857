//! Notices that the process was paused, as by a frozen virtual machine or `SIGSTOP`.
//!
//! Input that is read directly after a pause may have arrived at any time during it. A claim of a
//! stored session uses this to find out whether it is older than the session's last claim.

use std::time::Duration;

use parking_lot::Mutex;

use crate::Base;

const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a tick that counts as a pause.
const PAUSE_MS_MIN: u64 = 600;
/// How long the node takes after a pause to read the input that waited.
const CATCH_UP_MS: u64 = 200;

/// The times are those of [`Base::now_ms`].
#[derive(Default)]
struct Ticks {
    last_ms: Option<u64>,
    /// The start and the end of the latest pause.
    pause: Option<(u64, u64)>,
}

#[derive(Default)]
pub(in crate::session) struct Pauses(Mutex<Ticks>);

impl Pauses {
    /// Ticks forever. Without this task, no pause is noticed.
    pub async fn watch(&self, base: &Base) {
        loop {
            self.tick(base.now_ms());
            tokio::time::sleep(TICK_INTERVAL).await;
        }
    }

    fn tick(&self, now_ms: u64) {
        let mut ticks = self.0.lock();
        if let Some(last_ms) = ticks.last_ms.replace(now_ms)
            && now_ms >= last_ms + PAUSE_MS_MIN
        {
            ticks.pause = Some((last_ms, now_ms));
        }
    }

    /// The earliest time at which input that is read at `now_ms` may have arrived.
    pub fn earliest_arrival_ms(&self, now_ms: u64) -> u64 {
        let ticks = self.0.lock();
        match (ticks.last_ms, ticks.pause) {
            (Some(last_ms), _) if now_ms >= last_ms + PAUSE_MS_MIN => last_ms,
            (_, Some((start_ms, end_ms))) if now_ms < end_ms + CATCH_UP_MS => start_ms,
            _ => now_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_directly_after_a_pause_may_be_as_old_as_the_pause() {
        let pauses = Pauses::default();
        assert_eq!(pauses.earliest_arrival_ms(1000), 1000);
        pauses.tick(1000);
        assert_eq!(pauses.earliest_arrival_ms(1300), 1300);
        assert_eq!(pauses.earliest_arrival_ms(5000), 1000);
        pauses.tick(5000);
        assert_eq!(pauses.earliest_arrival_ms(5100), 1000);
        assert_eq!(pauses.earliest_arrival_ms(5300), 5300);
    }
}
