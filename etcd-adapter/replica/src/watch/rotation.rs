//! Fair scheduling of the catch-up reader.
//!
//! Serving the lowest place first lets one pass serve all watchers. But a client that keeps
//! creating watchers in the past would send the reader back for ever, and starve the watchers
//! further ahead. So every second round belongs to one session: users take turns (round robin), and
//! so do the sessions of each user. The other rounds still serve the lowest place, so the reader
//! does at most about twice the work.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct CatchUpRotation {
    round: u64,
    /// The user that was served last.
    user: String,
    /// For each waiting session, the round since which it waits.
    since: BTreeMap<u64, u64>,
}

impl CatchUpRotation {
    /// Begins a round. Returns the session to which the round belongs, or `None` if it serves the
    /// lowest place. `waiting` are the sessions that could be served, each with its user.
    pub fn next<'a>(&mut self, waiting: impl Iterator<Item = (u64, &'a str)>) -> Option<u64> {
        self.round += 1;
        if self.round % 2 == 1 {
            return None;
        }
        let since = |session| self.since.get(&session).copied().unwrap_or(self.round);
        let waiting: Vec<_> = waiting
            .map(|(session, user)| (user, since(session), session))
            .collect();
        // The first user after the last one served, in a circle, and that user's session that has
        // waited longest.
        let (user, _, session) = *waiting
            .iter()
            .min_by_key(|one| (one.0 <= self.user.as_str(), **one))?;
        self.since = waiting
            .iter()
            .map(|(_, since, session)| (*session, *since))
            .collect();
        self.since.insert(session, self.round + 1);
        user.clone_into(&mut self.user);
        Some(session)
    }
}
