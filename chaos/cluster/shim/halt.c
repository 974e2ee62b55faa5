/* Halts a server at a line of its log. Preloaded into a process, this library looks for the text $HALT_AT in each write
 * to standard output or error. After such a write it stops the whole process group, and the write never returns. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *text;

__attribute__((constructor)) static void read_text(void) {
    text = getenv("HALT_AT");
}

ssize_t write(int file, const void *bytes, size_t count) {
    ssize_t written = syscall(SYS_write, file, bytes, count);
    int is_log = file == STDOUT_FILENO || file == STDERR_FILENO;
    if (!is_log || written <= 0 || !text || !*text || !memmem(bytes, written, text, strlen(text))) return written;
    kill(0, SIGSTOP);
    /* The signal may reach this thread late, and FREEZE_SERVERS may thaw the process. */
    for (;;) pause();
}
