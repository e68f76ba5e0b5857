//! Coalesces imprecise timers onto shared ticks.
//!
//! A node has about fifty polling timers, for its Raft groups, their leaders and its peer
//! connections. Unaligned, they would wake an idle node a thousand times a second. Aligned, they
//! cause one wakeup, and their messages leave in one write per peer.

use std::time::Duration;

use tokio::time::Instant;

/// The interval between ticks.
const GRID: Duration = Duration::from_millis(50);

/// The first tick, which is never in the future.
pub fn first_line() -> Instant {
    leveret_host::origin().into()
}

/// Rounds `at` up to a tick.
fn on_grid(at: Instant) -> Instant {
    on_lines(at, GRID)
}

/// Rounds `at` up to an even tick, for costlier checks that run half as often.
pub fn on_second_line(at: Instant) -> Instant {
    on_lines(at, GRID * 2)
}

fn on_lines(at: Instant, apart: Duration) -> Instant {
    let origin = first_line();
    let since = at.saturating_duration_since(origin).as_nanos();
    let lines = since.div_ceil(apart.as_nanos());
    u32::try_from(lines).map_or(at, |lines| origin + apart * lines)
}

/// The next tick after now, for polls that need no millisecond precision.
pub fn next_line() -> Instant {
    on_grid(Instant::now() + Duration::from_nanos(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_in_one_interval_round_to_same_tick() {
        let start = on_grid(Instant::now());
        for micros in [1, 700, 20_000, 49_999, 50_000] {
            let at = start + Duration::from_micros(micros);
            assert_eq!(on_grid(at), start + GRID, "{micros} µs behind a line");
        }
        assert_eq!(on_grid(start), start);
        let second = on_second_line(start);
        assert_eq!(on_grid(second), second);
        assert_eq!(
            on_second_line(second + Duration::from_nanos(1)),
            second + GRID * 2
        );
    }
}
