/* A disk that is slow on demand. Preloaded into a process, this library delays every sync by the milliseconds in
 * the file $SLOW_DISK_DIR/slow-<pid>, if that file exists. If the file contains "fail", every sync fails. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Sleeps for the delay in the control file and returns 0, or returns -1 if the sync must fail. */
static int inject_fault(void) {
    const char *dir = getenv("SLOW_DISK_DIR");
    char path[4096], text[32] = {0};
    if (!dir) return 0;
    snprintf(path, sizeof path, "%s/slow-%d", dir, (int)getpid());
    int control = open(path, O_RDONLY | O_CLOEXEC);
    if (control < 0) return 0;
    ssize_t length = read(control, text, sizeof text - 1);
    close(control);
    if (text[0] == 'f') {
        errno = EIO;
        return -1;
    }
    long millis = length > 0 ? atol(text) : 0;
    struct timespec rest = {millis / 1000, (millis % 1000) * 1000000L};
    nanosleep(&rest, NULL);
    return 0;
}

int fdatasync(int file) {
    return inject_fault() ? -1 : (int)syscall(SYS_fdatasync, file);
}

int fsync(int file) {
    return inject_fault() ? -1 : (int)syscall(SYS_fsync, file);
}
