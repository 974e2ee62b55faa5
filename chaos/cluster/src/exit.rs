//! Keeps RocksDB's static objects alive while a test program exits.
//!
//! The C library's `exit` would destroy these objects while other threads still run, which crashes
//! the process. The shipped programs avoid `exit` (`journal-client/src/exit.rs`), but a test's
//! harness calls it. So a program that links this crate runs no destructor of C++ at its exit. C's
//! handlers still run, because jemalloc and profilers print their results there.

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
