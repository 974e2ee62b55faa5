//! The restart loop, with its backoff. It keeps the adapter process running, and also a member's
//! node and archiver.

use std::time::Duration;

use journal_client::Backoff;
use proto::Trouble;
use tokio::time::Instant;

/// The next action after a process has ended.
pub enum RestartDecision<Why> {
    Stop,
    /// Restart at once, because the end was planned.
    AtOnce,
    /// Restart after a pause, because the process ended by itself, was killed, or could not be
    /// started.
    After(Why),
}

/// A child that [`keep_running`] starts again and again.
pub trait SupervisedChild {
    type Error;

    /// Runs one process to its end. Fails if a restart would be useless.
    fn run_process(
        &mut self,
    ) -> impl Future<Output = Result<RestartDecision<String>, Self::Error>> + Send;

    /// The pause after a process that has failed after running for `lived`. By default, a process
    /// that ran for the longest pause counts as having started, and resets the backoff.
    fn next_pause(&mut self, backoff: &mut Backoff, lived: Duration) -> Duration {
        if lived >= backoff.longest() {
            backoff.reset();
        }
        backoff.next_delay()
    }

    /// Waits before the next start. Returns false if the child must stay down, because a stop was
    /// requested.
    fn pause(&mut self, pause: Duration) -> impl Future<Output = bool> + Send;
}

/// Runs the processes of `child` one after the other, until a stop is requested or a restart would
/// be useless.
pub async fn keep_running<C: SupervisedChild>(
    name: &str,
    mut backoff: Backoff,
    mut child: C,
) -> Result<(), C::Error> {
    loop {
        let began = Instant::now();
        let why = match child.run_process().await? {
            RestartDecision::Stop => return Ok(()),
            RestartDecision::AtOnce => continue,
            RestartDecision::After(why) => why,
        };
        let pause = child.next_pause(&mut backoff, began.elapsed());
        let again_in_ms = pause.as_millis();
        tracing::error!(trouble = %Trouble::RESTARTS, again_in_ms, "the {name} is started again: {why}");
        if !child.pause(pause).await {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// A child whose processes fail after these numbers of seconds. The one after them cannot be
    /// started at all.
    struct Failing<'a> {
        lives: std::slice::Iter<'a, u64>,
        pauses_ms: &'a mut Vec<u128>,
    }

    impl SupervisedChild for Failing<'_> {
        type Error = &'static str;

        async fn run_process(&mut self) -> Result<RestartDecision<String>, Self::Error> {
            let seconds = self.lives.next().ok_or("useless")?;
            sleep(Duration::from_secs(*seconds)).await;
            Ok(RestartDecision::After("failed".into()))
        }

        async fn pause(&mut self, pause: Duration) -> bool {
            self.pauses_ms.push(pause.as_millis());
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_process_that_ran_long_resets_the_backoff() {
        let mut pauses_ms = Vec::new();
        let child = Failing {
            lives: [0, 9, 0, 10, 0].iter(),
            pauses_ms: &mut pauses_ms,
        };
        assert_eq!(
            keep_running("child", Backoff::RESTART, child).await,
            Err("useless")
        );
        assert_eq!(pauses_ms, [100, 200, 400, 100, 200]);
    }
}
