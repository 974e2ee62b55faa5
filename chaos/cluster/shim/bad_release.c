/* Turns etcd-adapter into a bad release. Preloaded, this library changes only the thread that applies entries.
 * With -DSLOW, each reading of the clock takes a millisecond; apply reads it for every entry.
 * With -DKEY='"..."', the state hash of that key changes: its copy into the hashed record, which is on the stack, gets
 * a flipped bit. The stored key stays right. */
#define _GNU_SOURCE
#include <stdint.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int is_apply(void) {
    char name[16] = {0};
    prctl(PR_GET_NAME, name);
    return strcmp(name, "apply") == 0;
}

#ifdef SLOW
int clock_gettime(clockid_t clock, struct timespec *time) {
    struct timespec rest = {0, 1000000};
    if (is_apply()) nanosleep(&rest, NULL);
    return (int)syscall(SYS_clock_gettime, clock, time);
}
#else
void *memcpy(void *to, const void *from, size_t length) {
    memmove(to, from, length);
    int is_on_stack = (uintptr_t)to - (uintptr_t)__builtin_frame_address(0) < 4096;
    if (length == sizeof KEY - 1 && is_on_stack && memcmp(to, KEY, length) == 0 && is_apply()) *(char *)to ^= 1;
    return to;
}
#endif
