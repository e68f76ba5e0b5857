//! Coalesces imprecise timers onto shared ticks.
//!
//! Periodic work runs on *beats*. The finer *ticks* are a grid for retries and for the timers of
//! active groups. Aligned timers cause one wakeup, and their messages leave in one write per peer.

use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::Instant;

/// The interval between ticks.
const TICK: Duration = Duration::from_millis(50);

/// The interval between beats. All periodic work of an idle node happens on beats.
pub const BEAT: Duration = Duration::from_millis(200);

/// The time from the first tick to the first beat.
static BEAT_OFFSET: OnceLock<Duration> = OnceLock::new();

/// Moves this process's beats to multiples of [`BEAT`] on the wall clock. Call it before any timer starts.
///
/// If the clocks of a cluster agree, a node then sends its request and answers those of its peers in
/// one wakeup. Nothing else depends on that. Ticks stay apart, because election timers must not tie.
pub fn align_beats() {
    let wall = leveret_host::wall_time().duration_since(UNIX_EPOCH);
    let started = wall
        .unwrap_or_default()
        .saturating_sub(first_tick().elapsed());
    BEAT_OFFSET.get_or_init(|| until_whole_beat(started));
}

fn until_whole_beat(wall: Duration) -> Duration {
    BEAT - Duration::from_nanos((wall.as_nanos() % BEAT.as_nanos()) as u64)
}

/// The first tick, which is never in the future.
pub fn first_tick() -> Instant {
    leveret_host::origin().into()
}

/// Rounds `at` up to a tick.
fn on_tick(at: Instant) -> Instant {
    round_up(at, first_tick(), TICK)
}

/// Rounds `at` up to an even tick, for costlier checks that run half as often.
pub(crate) fn on_even_tick(at: Instant) -> Instant {
    round_up(at, first_tick(), TICK * 2)
}

fn round_up(at: Instant, origin: Instant, apart: Duration) -> Instant {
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
    // Simulated nodes share a process. Their beats fall between ticks, as those of real nodes do.
    let simulated = || leveret_host::is_simulated().then_some(TICK / 2);
    let offset = BEAT_OFFSET.get().copied().or_else(simulated);
    round_up(at, first_tick() + offset.unwrap_or_default(), BEAT)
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
    fn nodes_that_started_at_different_times_beat_together() {
        let epoch = Instant::now();
        for started in [0, 73, 1199].map(Duration::from_millis) {
            let first = epoch + started + until_whole_beat(started);
            let beat = round_up(epoch + Duration::from_millis(5030), first, BEAT);
            assert_eq!(beat - epoch, Duration::from_millis(5200));
        }
    }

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
