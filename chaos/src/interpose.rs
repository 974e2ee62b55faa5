//! Replaces the two C library functions through which libraries read the clock and get random
//! bytes.
//!
//! Outside a simulation, the substitutes behave like the originals. During a simulation, they
//! return values from [`chaos_sim::clock`], so that hash maps and library timers behave the same in
//! every run of a seed. Only the `chaos` program is linked with this module; no production binary
//! is.
#![expect(
    unsafe_code,
    reason = "overriding C library functions needs their raw C signatures"
)]

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use chaos_sim::clock;

type ClockGettime = unsafe extern "C" fn(libc::clockid_t, *mut libc::timespec) -> c_int;

/// The address of the C library's own `clock_gettime`, looked up at the first use. Calling it is
/// faster than making the system call.
static REAL_CLOCK: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

/// SAFETY: the signature is that of the C library; the caller guarantees `len` writable bytes at
/// `buffer`.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    let Some(first) = clock::random() else {
        // SAFETY: passes on the caller's arguments unchanged.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    };
    // SAFETY: the caller guarantees `len` writable bytes. A buffer may be null only if `len` is 0,
    // and no slice is made in that case.
    let bytes = match len {
        0 => return 0,
        _ => unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len) },
    };
    let mut word = first;
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&word.to_le_bytes()[..chunk.len()]);
        word = clock::random().unwrap_or(word);
    }
    len as isize
}

/// SAFETY: the signature is that of the C library; the caller guarantees a writable `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: libc::clockid_t, at: *mut libc::timespec) -> c_int {
    match clock::now_ms() {
        Some(ms) if !at.is_null() => {
            // SAFETY: `at` is not null, and the caller guarantees that it is writable.
            unsafe {
                (*at).tv_sec = (ms / 1000) as libc::time_t;
                (*at).tv_nsec = (ms % 1000 * 1_000_000) as c_long;
            }
            0
        }
        _ => real_clock(id, at),
    }
}

fn real_clock(id: libc::clockid_t, at: *mut libc::timespec) -> c_int {
    let mut real = REAL_CLOCK.load(Ordering::Relaxed);
    if real.is_null() {
        // SAFETY: only looks up a symbol; the result is checked.
        real = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
        REAL_CLOCK.store(real, Ordering::Relaxed);
    }
    if real.is_null() {
        // SAFETY: passes on the caller's arguments unchanged.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, id, at) as c_int };
    }
    // SAFETY: the C library's function of this name has this signature.
    let real: ClockGettime = unsafe { std::mem::transmute(real) };
    // SAFETY: passes on the caller's arguments unchanged.
    unsafe { real(id, at) }
}
