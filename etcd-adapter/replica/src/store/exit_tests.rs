//! A process must keep its exit code while RocksDB's threads still work. Each test runs an ignored
//! one in a child process.

use std::process::{Command, Output};

use journal_client::exit::{self, ExitCode};
use parking_lot::Mutex;
use rocksdb::DB;
use tempfile::TempDir;

static OPEN: Mutex<Option<(DB, TempDir)>> = Mutex::new(None);

/// Runs after the handlers of the C library's `exit`, which include the destructors of C++.
#[expect(unsafe_code, reason = "no other code runs that late")]
#[unsafe(link_section = ".fini_array")]
#[used]
static CLOSE: extern "C" fn() = close;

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

fn run_child(name: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--ignored", "--nocapture", name]);
    test.env("TMPDIR", dir.path()).output().unwrap()
}

#[test]
#[ignore = "it changes how its process ends: the test below runs it in another one"]
fn close_during_the_exit() {
    let dir = tempfile::tempdir().unwrap();
    *OPEN.lock() = Some((DB::open_default(dir.path()).unwrap(), dir));
}

/// A harness ends a test program by `exit`, which `chaos/cluster/src/exit.rs` makes safe.
#[test]
fn a_closing_during_the_exit_keeps_the_exit_code() {
    let output = run_child("exit_tests::close_during_the_exit");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && printed.contains("closed"),
        "{output:?}"
    );
}

#[test]
#[ignore = "it changes how its process ends: the test below runs it in another one"]
fn panic_amid_flushes() {
    close_during_the_exit();
    exit::after(|| -> ExitCode {
        let db = DB::open_default(tempfile::tempdir().unwrap().keep()).unwrap();
        let (flushed, has_flushed) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            loop {
                db.put("key", "value").unwrap();
                let _ = flushed.send(db.flush());
            }
        });
        has_flushed.recv().unwrap().unwrap();
        print!("the last words");
        panic!("the main thread ends");
    })
}

#[test]
fn a_program_ends_without_the_handlers_of_exit() {
    let output = run_child("exit_tests::panic_amid_flushes");
    assert_eq!(output.status.code(), Some(101), "{output:?}");
    assert!(output.stdout.ends_with(b"the last words"), "{output:?}");
    assert!(!String::from_utf8_lossy(&output.stderr).contains("closed"));
}
