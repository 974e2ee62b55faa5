/* Hangs the main thread of a process, and no other thread. Preloaded into a process, this library keeps the main thread
 * from waiting for its sockets and timers while the file $HANG_DIR/PID exists. */
#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <unistd.h>

static char control_file[PATH_MAX];

__attribute__((constructor)) static void name_control_file(void) {
    const char *dir = getenv("HANG_DIR");
    if (dir) snprintf(control_file, sizeof control_file, "%s/%d", dir, getpid());
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    int is_main = syscall(SYS_gettid) == getpid();
    while (is_main && access(control_file, F_OK) == 0) usleep(10000);
    return epoll_pwait(epoll, events, count, timeout, NULL);
}
