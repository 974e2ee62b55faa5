//! A set of background tasks that stop together, and whose first failure ends the adapter.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::end::AdapterEndReason;

/// Pause between a task's attempts to read the journal's tail.
pub(crate) const RETRY: Duration = Duration::from_millis(100);

/// Dropping the set aborts its tasks.
pub struct TaskSet {
    set: JoinSet<Result<(), AdapterEndReason>>,
    /// Cancelled when the tasks must end.
    stop: CancellationToken,
}

impl TaskSet {
    pub fn new(stop: CancellationToken) -> TaskSet {
        TaskSet {
            set: JoinSet::new(),
            stop,
        }
    }

    /// Runs a task that ends by itself at shutdown.
    pub fn spawn(
        &mut self,
        task: impl Future<Output = Result<(), AdapterEndReason>> + Send + 'static,
    ) {
        self.set.spawn(task);
    }

    /// Runs a task until `stop` is cancelled.
    pub fn until_stop(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.spawn(async move {
            stop.run_until_cancelled(task).await;
            Ok(())
        });
    }

    /// Waits until a task fails. Ignores tasks that end without an error.
    pub async fn first_failure(&mut self) -> AdapterEndReason {
        loop {
            match self.set.join_next().await {
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => return error,
                Some(Err(error)) => {
                    return AdapterEndReason::Failed(
                        anyhow::Error::new(error).context("a task ended unexpectedly"),
                    );
                }
                None => std::future::pending::<()>().await,
            }
        }
    }

    /// Waits until all tasks have ended.
    pub async fn join(&mut self) {
        while self.set.join_next().await.is_some() {}
    }

    /// Aborts all tasks. Each of them ends when it next waits for something.
    pub fn abort(&mut self) {
        self.set.abort_all();
    }
}
