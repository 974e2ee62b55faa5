/* Usage: slow_syncs FILE PROGRAM [ARGUMENT...]
 *
 * Runs the program, and holds each sync of it and of its children until the sync is as many milliseconds old as FILE
 * says. With a negative number, each sync fails. It intercepts the system calls with seccomp, because a program in Go
 * loads no preloaded library. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Linux 5.19 added this flag. Without it, each signal of Go's runtime would begin a held sync anew. */
#ifndef SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
#define SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV (1UL << 5)
#endif

/* The number of syncs that can be held at once. Further ones wait in the kernel. */
#define HELD_MAX 256
/* All times are in microseconds, because a delay may be a single millisecond. This is how often FILE is read while a
 * sync is held. */
#define CHECK_EVERY 10000

static long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000 + time.tv_nsec / 1000;
}

static long delay(const char *path) {
    long millis = 0;
    FILE *file = fopen(path, "r");
    if (!file) return 0;
    if (fscanf(file, "%ld", &millis) != 1) millis = 0;
    fclose(file);
    return millis * 1000;
}

/* Returns a descriptor that reports each sync of this process and of its descendants, or -1. */
static int intercept(void) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof code / sizeof *code, code};
    unsigned long flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)) return -1;
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
}

static _Noreturn void hold_syncs(int listener, const char *path) {
    struct { __u64 id; long since; } held[HELD_MAX];
    unsigned received = 0;
    unsigned released = 0;
    struct timespec wait = {0};
    /* A disk does not wait for a processor. Without the right to this priority, a busy machine lengthens the delay. */
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    for (;;) {
        struct pollfd next = {listener, received - released < HELD_MAX ? POLLIN : 0, 0};
        struct seccomp_notif call = {0};
        int has_call = ppoll(&next, 1, received == released ? NULL : &wait, NULL) > 0;
        if (has_call && !ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) {
            held[received % HELD_MAX].id = call.id;
            held[received % HELD_MAX].since = now();
            received++;
        }
        long delayed_by = delay(path);
        long due = now() - delayed_by;
        while (released != received && held[released % HELD_MAX].since <= due) {
            struct seccomp_notif_resp answer = {.id = held[released % HELD_MAX].id};
            if (delayed_by < 0) answer.error = -EIO;
            else answer.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
            ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
            released++;
        }
        if (released != received) {
            long left = held[released % HELD_MAX].since - due;
            wait.tv_nsec = 1000 * (left < CHECK_EVERY ? left : CHECK_EVERY);
        }
    }
}

int main(int count, char **words) {
    if (count < 3) return 2;
    pid_t program = getpid();
    int listener = intercept();
    if (listener < 0) {
        perror("slow_syncs: seccomp");
        return 1;
    }
    /* The program keeps this process's id, so that the test bed can signal it. */
    pid_t child = fork();
    if (child == 0) {
        if (prctl(PR_SET_PDEATHSIG, SIGKILL) || getppid() != program) return 0;
        hold_syncs(listener, words[1]);
    }
    if (child > 0) execvp(words[2], words + 2);
    perror("slow_syncs");
    return 1;
}
