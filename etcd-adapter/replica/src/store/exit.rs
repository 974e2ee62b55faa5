//! Keeps a database from closing while the process exits.
//!
//! `exit` destroys RocksDB's static objects, while other threads still run. If one of these threads
//! then closes a database, RocksDB locks a destroyed mutex, and aborts the process. The exit code
//! is lost, and with it a supervisor's reason not to restart the adapter.

use std::ops::Deref;
use std::sync::Once;

use parking_lot::RwLock;
use rocksdb::DB;

/// Each closing holds this lock for reading. The exit takes it for writing, and never releases it.
static CLOSINGS: RwLock<()> = RwLock::new(());

/// An open database. Once the process has begun to exit, dropping it blocks until the process has
/// ended.
pub struct Database(Option<DB>);

impl Database {
    pub fn new(db: DB) -> Database {
        extern "C" fn stop_closings() {
            std::mem::forget(CLOSINGS.write());
        }
        // Handlers run in reverse order. So register this one after an opening has made RocksDB's
        // static objects.
        static REGISTERED: Once = Once::new();
        REGISTERED.call_once(|| at_exit(stop_closings));
        Database(Some(db))
    }
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        self.0.as_ref().expect("only `drop` takes the database")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _closing = CLOSINGS.read();
        self.0 = None;
    }
}

#[expect(
    unsafe_code,
    reason = "the standard library has no handlers for the exit"
)]
fn at_exit(handler: extern "C" fn()) {
    // SAFETY: the handler is a safe function, and lives as long as the process.
    unsafe { libc::atexit(handler) };
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    #[ignore = "it changes how its process ends: the test below runs it in another one"]
    fn close_during_the_exit() {
        static OPEN: Mutex<Option<Database>> = Mutex::new(None);
        extern "C" fn close() {
            let Some(database) = OPEN.lock().take() else {
                return;
            };
            std::thread::spawn(|| drop(database));
            std::thread::sleep(Duration::from_millis(300));
        }
        #[expect(
            unsafe_code,
            reason = "only these functions run after RocksDB's static objects are destroyed"
        )]
        #[unsafe(link_section = ".fini_array")]
        #[used]
        static CLOSE: extern "C" fn() = close;
        *OPEN.lock() = Some(Database::new(
            DB::open_default(tempfile::tempdir().unwrap().path()).unwrap(),
        ));
    }

    #[test]
    fn a_closing_during_the_exit_keeps_the_exit_code() {
        let mut test = Command::new(std::env::current_exe().unwrap());
        let output = test
            .args(["--ignored", "exit::tests::close_during_the_exit"])
            .output()
            .unwrap();
        assert!(
            output.status.success() && String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "{output:?}"
        );
    }
}
