//! Fatal errors: after a fatal error, this process must never answer a request again.
//!
//! A failed write or sync is final, because the page cache and the disk may differ from then on.
//! Only the first failure counts: the server then drops every socket, and the process exits with
//! that failure's code. [`FatalError::fail`] may be called from any thread and never blocks.
//!
//! A panic is fatal, too, because a task that panicked may leave its state inconsistent. The
//! exception is a panic in the handler of one client's call or connection, which ends only that
//! handler (see [`contained`]). This is safe because the handler owns no shared state. Without the
//! exception, a request that causes a panic would crash one node after another, because the client
//! retries it on other nodes.

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use journal_client::exit::ExitCode;
use journal_service::stderr;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::process::metrics;

/// How long the process may take to shut down after a fatal error. After that it is terminated,
/// because a process that hangs must not keep its sockets open.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The exit code of the process, for scripts and for the unit file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitReason {
    /// The process was asked to stop, and shut down gracefully.
    Clean = 0,
    /// The process could not start, for a reason that may be temporary.
    Start = 1,
    /// The configuration is wrong.
    Config = 2,
    /// The data directory is damaged, incomplete, in use, or was never set up.
    DataDir = 3,
    /// A write or a sync failed.
    FailedDisk = 4,
    /// A write hung for too long.
    HungDisk = 5,
    /// An invariant was violated.
    Bug = 6,
    /// The node has retired, or has recorded a fork, and must start again.
    Retired = 7,
}

impl ExitReason {
    /// Chooses the exit code for an error from opening the data directory. A shortage of resources
    /// gets `Start`, after which systemd restarts the process, because the shortage may be
    /// temporary. Missing or damaged data gets `DataDir`, which prevents a restart, because an
    /// operator must repair the data first.
    pub fn of(error: &anyhow::Error) -> ExitReason {
        let cause = error
            .chain()
            .find_map(|cause| cause.downcast_ref::<io::Error>());
        cause.map_or(ExitReason::DataDir, |cause| ExitReason::of_io(cause.kind()))
    }

    /// Like [`ExitReason::of`], for an error of the file system.
    pub fn of_io(kind: io::ErrorKind) -> ExitReason {
        use std::io::ErrorKind::{InvalidData, NotFound, PermissionDenied};
        use std::io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull, WouldBlock};
        match kind {
            // A shortage of disk space, open files, threads or memory.
            StorageFull | QuotaExceeded | WouldBlock | OutOfMemory => ExitReason::Start,
            InvalidData | NotFound | PermissionDenied => ExitReason::DataDir,
            _ => ExitReason::FailedDisk,
        }
    }
}

/// Why the process has to end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct FatalCause {
    pub exit: ExitReason,
    pub why: String,
}

/// The process-wide fatal error, shared by all parts that can cause one.
#[derive(Debug, Clone, Default)]
pub struct FatalError(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    failure: Mutex<Option<FatalCause>>,
    set: CancellationToken,
    /// Whether a failure starts a watchdog thread, which ends the process after `EXIT_TIMEOUT`.
    has_watchdog: bool,
}

impl FatalError {
    /// Creates the handle with a watchdog. After a failure, the watchdog terminates the process if
    /// it does not exit in time, because a runtime that hangs must not keep its sockets open.
    pub fn with_watchdog() -> FatalError {
        FatalError(Arc::new(Inner {
            has_watchdog: true,
            ..Inner::default()
        }))
    }

    /// Reports a failure. Only the first one counts.
    pub fn fail(&self, exit: ExitReason, why: impl Into<String>) {
        let why = why.into();
        {
            let mut failure = self.0.failure.lock();
            if failure.is_some() {
                return;
            }
            *failure = Some(FatalCause {
                exit,
                why: why.clone(),
            });
        }
        if self.0.has_watchdog {
            end_soon(exit);
        }
        self.0.set.cancel();
        // Log last, because writing the log may block, and that must not delay the steps above.
        if exit != ExitReason::Retired {
            tracing::error!(code = exit as u8, why, "this node stops for good");
        }
    }

    pub fn is_set(&self) -> bool {
        self.0.set.is_cancelled()
    }

    /// Waits for the failure.
    pub async fn failed(&self) -> FatalCause {
        self.0.set.cancelled().await;
        self.failure()
            .expect("it is stored before the token is cancelled")
    }

    pub fn failure(&self) -> Option<FatalCause> {
        self.0.failure.lock().clone()
    }

    /// Cancelled at the first failure.
    pub fn token(&self) -> &CancellationToken {
        &self.0.set
    }
}

/// Ends the process after `EXIT_TIMEOUT`, even if the rest of it hangs.
fn end_soon(exit: ExitReason) {
    std::thread::spawn(move || {
        std::thread::sleep(EXIT_TIMEOUT);
        ExitCode::from(exit as u8).exit()
    });
}

thread_local! {
    /// Whether the code that this thread is running is [`contained`].
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

fn scoped<T>(contained: bool, run: impl FnOnce() -> T) -> T {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            CONTAINED.set(self.0);
        }
    }
    let _restore = Restore(CONTAINED.replace(contained));
    run()
}

/// Runs a future that owns no shared state. A panic ends only this future, and the result is then
/// `None`.
pub async fn contained<F: Future>(future: F) -> Option<F::Output> {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| {
        let poll = || catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx)));
        match scoped(true, poll) {
            Ok(poll) => poll.map(Some),
            Err(_) => Poll::Ready(None),
        }
    })
    .await
}

/// Inside a [`contained`] future, runs work that other tasks depend on. A panic in that work ends
/// the process.
pub async fn essential<F: Future>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| essentially(|| future.as_mut().poll(cx))).await
}

/// The same as [`essential`], for a closure.
pub fn essentially<T>(run: impl FnOnce() -> T) -> T {
    scoped(false, run)
}

/// From now on a panic on any thread ends the process, unless it is [`contained`].
/// A failed `assert_promise!` ends it even then, because it shows that shared state is wrong.
pub fn exit_on_panic() {
    journal_client::promise::set_handler(|line| essentially(|| panic!("{line}")));
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if CONTAINED.get() {
            metrics::journal_request_panics_total
                .series([])
                .increment(1);
            return tracing::error!("a client's call ended by a panic, which is a bug: {panic}");
        }
        // Start the timer first, because printing the panic may block for ever.
        end_soon(ExitReason::Bug);
        previous_hook(panic);
        tracing::error!(
            code = ExitReason::Bug as u8,
            "this node stops for good: {panic}"
        );
        stderr::flush();
        ExitCode::from(ExitReason::Bug as u8).exit()
    }));
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::identity::DataDirectoryError;

    #[test]
    #[ignore = "it ends its process: the test below runs it in another one"]
    fn a_task_panics() {
        exit_on_panic();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        drop(
            runtime.block_on(async { tokio::spawn(async { panic!("this cannot happen") }).await }),
        );
    }

    #[test]
    fn a_panic_that_the_runtime_would_catch_ends_the_process() {
        let mut other = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = other
            .args([
                "--ignored",
                "--exact",
                "process::fatal::tests::a_task_panics",
            ])
            .output()
            .unwrap();
        assert_eq!(
            ended.status.code(),
            Some(ExitReason::Bug as i32),
            "{ended:?}"
        );
    }

    #[test]
    #[ignore = "it ends its process: the test below runs it in another one"]
    fn a_call_panics_and_then_a_part_of_raft() {
        exit_on_panic();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let panics = || async { panic!("this cannot happen") };
        assert!(runtime.block_on(contained(panics())).is_none());
        assert_eq!(runtime.block_on(contained(async { 5 })), Some(5));
        println!("the call alone ended");
        runtime.block_on(contained(essential(panics())));
    }

    #[test]
    fn a_panic_in_a_clients_call_ends_the_call_and_not_the_process() {
        let mut other = std::process::Command::new(std::env::current_exe().unwrap());
        let name = "process::fatal::tests::a_call_panics_and_then_a_part_of_raft";
        let ended = other
            .args(["--ignored", "--nocapture", "--exact", name])
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&ended.stdout).contains("the call alone ended"),
            "{ended:?}"
        );
        assert_eq!(
            ended.status.code(),
            Some(ExitReason::Bug as i32),
            "{ended:?}"
        );
    }

    #[test]
    #[ignore = "it ends its process: the test below runs it in another one"]
    fn a_call_breaks_a_promise() {
        exit_on_panic();
        let call = async { journal_client::assert_promise!(false, "this cannot happen") };
        contained(call).now_or_never();
    }

    #[test]
    fn a_broken_promise_in_a_clients_call_ends_the_process() {
        let name = "process::fatal::tests::a_call_breaks_a_promise";
        let mut other = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = other.args(["--ignored", "--exact", name]).output().unwrap();
        assert_eq!(
            ended.status.code(),
            Some(ExitReason::Bug as i32),
            "{ended:?}"
        );
    }

    #[test]
    fn only_failures_that_need_an_operator_prevent_a_restart() {
        use std::io::ErrorKind;
        let table = [
            (ErrorKind::StorageFull, ExitReason::Start),
            (ErrorKind::WouldBlock, ExitReason::Start),
            (ErrorKind::Other, ExitReason::FailedDisk),
            (ErrorKind::PermissionDenied, ExitReason::DataDir),
            (ErrorKind::InvalidData, ExitReason::DataDir),
        ];
        for (kind, exit) in table {
            let unusable = DataDirectoryError::Unusable {
                path: "/data".into(),
                error: kind.into(),
            };
            assert_eq!(ExitReason::of(&unusable.into()), exit, "{kind}");
        }
        assert_eq!(
            ExitReason::of(&DataDirectoryError::InUse("/data".into()).into()),
            ExitReason::DataDir
        );
    }

    #[test]
    fn no_thread_waits_for_the_reader_of_the_log() {
        let fatal_error = FatalError::default();
        let observed = fatal_error.clone();
        let log = tracing_subscriber::fmt().with_writer(move || {
            assert!(observed.is_set(), "an unread log delays the exit");
            io::sink()
        });
        tracing::subscriber::with_default(log.finish(), || {
            fatal_error.fail(ExitReason::Bug, "this cannot happen")
        });
    }

    #[tokio::test]
    async fn the_first_fatal_error_counts_and_reaches_all_waiters() {
        let fatal_error = FatalError::default();
        let waiter = tokio::spawn({
            let fatal_error = fatal_error.clone();
            async move { fatal_error.failed().await }
        });
        assert!(!fatal_error.is_set());
        fatal_error.fail(ExitReason::FailedDisk, "EIO");
        fatal_error.fail(ExitReason::Bug, "and then this");
        let failure = waiter.await.unwrap();
        assert_eq!(
            failure,
            FatalCause {
                exit: ExitReason::FailedDisk,
                why: "EIO".into()
            }
        );
        assert!(fatal_error.is_set());
    }
}
