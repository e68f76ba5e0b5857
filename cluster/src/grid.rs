//! A grid of time for timers that need not be exact.
//!
//! A node has some fifty timers that look every few milliseconds whether something is due: those of its Raft groups, of who leads them, of the
//! connections to other nodes. Each for itself they would wake an idle node a thousand times a second. On the grid they go off together: one
//! wake-up, and what they send leaves in one write to each node.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

/// Between two lines of the grid.
const GRID: Duration = Duration::from_millis(50);

/// Where the grid begins, which is over.
pub fn first_line() -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    *ORIGIN.get_or_init(Instant::now)
}

/// The first time on the grid that is not before `at`.
fn on_grid(at: Instant) -> Instant {
    on_lines(at, GRID)
}

/// The first time on every second line of the grid that is not before `at`, for what is looked at half as often, as it costs more.
pub fn on_second_line(at: Instant) -> Instant {
    on_lines(at, GRID * 2)
}

fn on_lines(at: Instant, apart: Duration) -> Instant {
    let origin = first_line();
    let since = at.saturating_duration_since(origin).as_nanos();
    let lines = since.div_ceil(apart.as_nanos());
    u32::try_from(lines).map_or(at, |lines| origin + apart * lines)
}

/// The next line of the grid after now: when to look again at what need not be looked at to the millisecond.
pub fn next_line() -> Instant {
    on_grid(Instant::now() + Duration::from_nanos(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_one_interval_are_the_same_line() {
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
