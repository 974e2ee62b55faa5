//! Keeps RocksDB's static objects alive while the process exits.
//!
//! `exit` would destroy these objects while other threads still run. A thread that then flushes,
//! compacts, reads or closes a database crashes the process. The exit code is lost, and with it a
//! supervisor's reason not to restart the adapter.
//!
//! So a program with a store runs no destructor of C++ at its exit. That covers every way to
//! `exit`, also that of a test program. No data depends on these destructors, because a store must
//! survive a kill. C's handlers still run, because jemalloc and profilers print their results there.

#![expect(unsafe_code, reason = "this replaces two functions of the C library")]

use std::ffi::{c_int, c_void};

type Handler = extern "C" fn();
type Register = extern "C" fn(*const c_void, *const c_void, *const c_void) -> c_int;

/// C++ calls this function for each static object that it constructs. This version forgets the
/// destructor, and reports success.
// SAFETY: the signature is that of the C++ ABI, and an object that is never destroyed stays valid.
#[unsafe(no_mangle)]
extern "C" fn __cxa_atexit(
    _destructor: *const c_void,
    _object: *const c_void,
    _library: *const c_void,
) -> c_int {
    0
}

unsafe extern "C" {
    safe fn on_exit(call: extern "C" fn(c_int, Handler), argument: Handler) -> c_int;
}

/// glibc's own version would call the function above.
// SAFETY: the signature and the effect are those of the C standard.
#[unsafe(no_mangle)]
extern "C" fn atexit(handler: Handler) -> c_int {
    extern "C" fn call(_exit_code: c_int, handler: Handler) {
        handler();
    }
    on_exit(call, handler)
}

/// Makes the linker take these functions, in whichever order it reads the libraries.
#[used]
static REPLACEMENTS: (Register, extern "C" fn(Handler) -> c_int) = (__cxa_atexit, atexit);

#[cfg(test)]
mod tests {
    use std::process::Command;

    use parking_lot::Mutex;
    use rocksdb::DB;
    use tempfile::TempDir;

    #[test]
    #[ignore = "it changes how its process ends: the test below runs it in another one"]
    fn close_during_the_exit() {
        static OPEN: Mutex<Option<(DB, TempDir)>> = Mutex::new(None);
        extern "C" fn close() {
            let Some((db, _dir)) = OPEN.lock().take() else {
                return;
            };
            let work = move || {
                assert!(db.property_value("rocksdb.stats").unwrap().is_some());
                db.put("key", "value").unwrap();
                db.flush().unwrap();
                drop(db);
                eprintln!("closed");
            };
            std::thread::spawn(work).join().unwrap();
        }
        // These functions run after the handlers of the exit.
        #[unsafe(link_section = ".fini_array")]
        #[used]
        static CLOSE: extern "C" fn() = close;
        extern "C" fn handle() {
            eprintln!("handled");
        }
        assert_eq!(super::atexit(handle), 0);
        let dir = tempfile::tempdir().unwrap();
        *OPEN.lock() = Some((DB::open_default(dir.path()).unwrap(), dir));
    }

    #[test]
    fn a_closing_during_the_exit_keeps_the_exit_code() {
        let mut test = Command::new(std::env::current_exe().unwrap());
        let output = test
            .args([
                "--ignored",
                "--nocapture",
                "exit::tests::close_during_the_exit",
            ])
            .output()
            .unwrap();
        assert!(
            output.status.success()
                && String::from_utf8_lossy(&output.stderr).contains("handled\nclosed"),
            "{output:?}"
        );
    }
}
