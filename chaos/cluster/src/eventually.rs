//! The one way in which a test waits for something that has no event of its own.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep, timeout_at};

/// The longest that a test waits for anything. It only ends a test that hangs, so it is far above
/// what a slow machine needs. A test that passes never waits this long.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// The pause between two attempts. It is short beside a test, and long enough to leave the
/// processors to the servers.
const PAUSE: Duration = Duration::from_millis(20);

/// The result of one attempt of [`eventually`]: a `bool`, an `Option` or a `Result`.
pub trait Attempt {
    /// What a successful attempt has found.
    type Found;

    /// Returns what the attempt has found, or describes why it has failed.
    fn found(self) -> Result<Self::Found, String>;
}

impl Attempt for bool {
    type Found = ();

    fn found(self) -> Result<(), String> {
        self.then_some(()).found()
    }
}

impl<T> Attempt for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(|| "the condition did not hold".to_owned())
    }
}

impl<T, E: Debug> Attempt for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Repeats `attempt` until it succeeds, and returns what it has found. Fails after [`PATIENCE`],
/// with `what` and the last failure in the message.
///
/// There is no parameter for the limit, because a shorter limit would assert the speed of the
/// machine.
pub async fn eventually<A: Attempt>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> A,
) -> anyhow::Result<A::Found> {
    let deadline = Instant::now() + PATIENCE;
    let mut failure = "the first attempt did not end".to_owned();
    while let Ok(outcome) = timeout_at(deadline, attempt()).await {
        match outcome.found() {
            Ok(found) => return Ok(found),
            Err(why) => failure = why,
        }
        if Instant::now() >= deadline {
            break;
        }
        sleep(PAUSE).await;
    }
    bail!("waited {PATIENCE:?} in vain for: {what}; the last attempt: {failure}")
}

/// Lets time pass, where time itself is the input: the length of a fault, the pace of a load, or a
/// time in which something must not happen. The reason is for the reader. A test that waits for a
/// condition uses [`eventually`].
pub async fn let_pass(duration: Duration, _reason: &str) {
    sleep(duration).await;
}
