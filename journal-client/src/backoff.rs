//! The exponential backoff between the attempts of a retry loop, for clients, nodes and adapters
//! alike.
//!
//! It has no jitter and reads no clock, so the simulation stays deterministic.

use std::time::Duration;

/// The pauses between attempts. A loop begins with a copy of one of the policies, such as
/// [`Backoff::CALL`].
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    /// Each pause is longer than the one before by this fraction: 1 doubles it, and 4 adds a
    /// quarter.
    growth_divisor: u32,
    next: Duration,
}

impl Backoff {
    /// For the search for a journal's leader. The pauses grow slowly, so that they add little to a
    /// failover.
    pub const LEADER: Backoff =
        Backoff::new(Duration::from_millis(5), Duration::from_millis(160), 4);
    /// For a cheap attempt on which a caller waits.
    pub const CALL: Backoff =
        Backoff::new(Duration::from_millis(20), Duration::from_millis(500), 1);
    /// For the start of a process or a replica, and for other work that logs each failure.
    pub const RESTART: Backoff =
        Backoff::new(Duration::from_millis(100), Duration::from_secs(10), 1);
    /// For the upload of a checkpoint, where each attempt writes a whole state.
    pub const UPLOAD: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600), 1);

    const fn new(first: Duration, longest: Duration, growth_divisor: u32) -> Backoff {
        Backoff {
            first,
            longest,
            growth_divisor,
            next: first,
        }
    }

    /// The same backoff with another longest pause.
    #[must_use]
    pub fn up_to(self, longest: Duration) -> Backoff {
        Backoff {
            longest,
            next: self.next.min(longest),
            ..self
        }
    }

    pub const fn longest(&self) -> Duration {
        self.longest
    }

    /// Returns the pause before the next attempt, and makes the pause after that longer.
    pub fn next_delay(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause
            .saturating_add(pause / self.growth_divisor)
            .min(self.longest);
        pause
    }

    /// Begins with the first pause again, after a success.
    pub fn reset(&mut self) {
        self.next = self.first.min(self.longest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_ms<const N: usize>(backoff: &mut Backoff) -> [u128; N] {
        std::array::from_fn(|_| backoff.next_delay().as_millis())
    }

    #[test]
    fn pauses_double_up_to_the_longest_until_a_reset() {
        let mut backoff = Backoff::CALL;
        assert_eq!(next_ms(&mut backoff), [20, 40, 80, 160, 320, 500, 500]);
        backoff.reset();
        assert_eq!(next_ms(&mut backoff), [20, 40]);
    }

    #[test]
    fn the_search_for_a_leader_slows_down_by_a_quarter() {
        let mut backoff = Backoff::LEADER;
        assert_eq!(next_ms(&mut backoff), [5, 6, 7, 9, 12]);
    }

    #[test]
    fn a_lower_limit_applies_to_the_very_next_pause() {
        let mut backoff = Backoff::RESTART;
        assert_eq!(next_ms(&mut backoff), [100, 200, 400]);
        assert_eq!(
            next_ms(&mut backoff.up_to(Duration::from_millis(300))),
            [300, 300]
        );
    }
}
