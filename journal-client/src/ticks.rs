//! Pauses of periodic tasks that end together. Waking a thread costs more than most such tasks do,
//! so an idle process should wake once for all of them.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// From now on, the pauses of this process end together. A simulation does not call this, because
/// its machines share a process, and must tick independently.
pub fn align() {
    ORIGIN.get_or_init(Instant::now);
}

/// Sleeps for `period`, give or take a half. A loop with little work runs once in each period.
pub fn pause(period: Duration) -> tokio::time::Sleep {
    match ORIGIN.get() {
        Some(origin) => tokio::time::sleep_until(*origin + end_of_pause(origin.elapsed(), period)),
        None => tokio::time::sleep(period),
    }
}

fn end_of_pause(now: Duration, period: Duration) -> Duration {
    let earliest = (now + period / 2).as_micros();
    let end = earliest.next_multiple_of(period.as_micros().max(1));
    Duration::from_micros(end as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_end_together_and_last_at_least_half_a_period() {
        let millis = Duration::from_millis;
        let end = |now| end_of_pause(millis(now), millis(500)).as_millis();
        assert_eq!([1001, 1250, 1251, 1499].map(end), [1500, 1500, 2000, 2000]);
    }
}
