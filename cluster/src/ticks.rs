//! Coalesces imprecise timers onto shared ticks.
//!
//! Periodic work runs on *beats*. The finer *ticks* are a grid for retries and for the timers of
//! active groups. Aligned timers cause one wakeup, and their messages leave in one write per peer.

use std::time::Duration;

use tokio::time::Instant;

/// The interval between ticks.
const TICK: Duration = Duration::from_millis(50);

/// The interval between beats. All periodic work of an idle node happens on these ticks.
pub const BEAT: Duration = Duration::from_millis(200);

/// The first tick, which is never in the future.
pub fn first_tick() -> Instant {
    leveret_host::origin().into()
}

/// Rounds `at` up to a tick.
fn on_tick(at: Instant) -> Instant {
    round_up(at, TICK)
}

/// Rounds `at` up to an even tick, for costlier checks that run half as often.
pub fn on_even_tick(at: Instant) -> Instant {
    round_up(at, TICK * 2)
}

fn round_up(at: Instant, apart: Duration) -> Instant {
    let origin = first_tick();
    let since = at.saturating_duration_since(origin).as_nanos();
    let ticks = since.div_ceil(apart.as_nanos());
    u32::try_from(ticks).map_or(at, |ticks| origin + apart * ticks)
}

/// The next tick after now, for polls that need no millisecond precision.
pub fn next_tick() -> Instant {
    on_tick(Instant::now() + Duration::from_nanos(1))
}

/// Rounds `at` up to a beat.
pub fn on_beat(at: Instant) -> Instant {
    round_up(at, BEAT)
}

/// The next beat after now.
pub fn next_beat() -> Instant {
    on_beat(Instant::now() + Duration::from_nanos(1))
}

/// The last beat within `interval` from now. A shorter interval than a beat is not aligned.
pub fn beat_within(interval: Duration) -> Instant {
    match interval.checked_sub(BEAT) {
        Some(rest) => on_beat(Instant::now() + rest + Duration::from_nanos(1)),
        None => Instant::now() + interval,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_in_one_interval_round_to_same_tick() {
        let start = on_tick(Instant::now());
        for micros in [1, 700, 20_000, 49_999, 50_000] {
            let at = start + Duration::from_micros(micros);
            assert_eq!(on_tick(at), start + TICK, "{micros} µs after a tick");
        }
        assert_eq!(on_tick(start), start);
        let second = on_even_tick(start);
        assert_eq!(on_tick(second), second);
        assert_eq!(
            on_even_tick(second + Duration::from_nanos(1)),
            second + TICK * 2
        );
    }
}
