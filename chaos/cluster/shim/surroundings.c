/* A machine's DNS, routes, wall clock and limit on threads. Preloaded into a process, this library reads them from the
 * file $SURROUNDINGS, which `surroundings.rs` writes. It also resolves the names of servers, such as n1 or m0, to this
 * machine. */
#define _GNU_SOURCE
#include <ctype.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { DNS_WORKS, DNS_SILENT, DNS_SLOW, DNS_WRONG };
/* With two name servers, glibc gives up after 20 s. If only the first is silent, each look-up takes over 5 s. */
#define SILENT_SECONDS 20
#define SLOW_SECONDS 6
/* No monotonic clock shows this many seconds. */
#define WALL_CLOCK_FROM 1000000000
/* Two for each machine. */
#define ROUTES 20

struct surroundings {
    int64_t dns;
    int64_t clock_step;
    int64_t refuses_threads;
    /* A connection to the port `from` reaches the port `to`. All machines share one host, so a port stands for an address. */
    struct { uint16_t from, to; } routes[ROUTES];
};
static const struct surroundings undisturbed;
static const volatile struct surroundings *now = &undisturbed;
static int (*real_clock)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    int file = open(getenv("SURROUNDINGS") ?: "", O_RDONLY | O_CLOEXEC);
    if (file < 0) return;
    void *mapped = mmap(NULL, sizeof *now, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) now = mapped;
    close(file);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    typeof(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    int is_server = name && islower(name[0]) && isdigit(name[1]) && !name[2];
    if (!is_server) return real(name, service, hints, found);
    if (now->dns == DNS_SLOW) sleep(SLOW_SECONDS);
    for (int waited = 0; now->dns == DNS_SILENT; waited++) {
        if (waited == SILENT_SECONDS) return EAI_AGAIN;
        sleep(1);
    }
    return real(now->dns == DNS_WRONG ? "127.0.0.2" : "127.0.0.1", service, hints, found);
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    for (int route = 0; route < ROUTES && address->sa_family == AF_INET; route++) {
        struct sockaddr_in routed = *(const struct sockaddr_in *)address;
        if (ntohs(routed.sin_port) != now->routes[route].from) continue;
        routed.sin_port = htons(now->routes[route].to);
        return syscall(SYS_connect, socket, &routed, sizeof routed);
    }
    return syscall(SYS_connect, socket, address, length);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    typeof(pthread_create) *real = dlsym(RTLD_NEXT, "pthread_create");
    return now->refuses_threads ? EAGAIN : real(thread, attributes, run, argument);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock ? real_clock(clock, time) : syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) time->tv_sec += now->clock_step;
    return result;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    struct timespec exact;
    int result = clock_gettime(CLOCK_REALTIME, &exact);
    *time = (struct timeval){exact.tv_sec, exact.tv_nsec / 1000};
    return result;
}

/* OpenSSL checks certificates with this. */
time_t time(time_t *seconds) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (seconds) *seconds = exact.tv_sec;
    return exact.tv_sec;
}

/* The kernel knows nothing of the step, so a deadline on the wall clock must be taken back by it. A step between the
 * caller's look at the clock and this call would mislead it, so the wait is short. Callers expect to wake early. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    if (deadline->tv_sec < WALL_CLOCK_FROM) return pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, deadline);
    struct timespec real = {deadline->tv_sec - now->clock_step, deadline->tv_nsec};
    struct timespec soon;
    syscall(SYS_clock_gettime, CLOCK_REALTIME, &soon);
    soon.tv_sec += 2;
    if (real.tv_sec < soon.tv_sec) return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, &real);
    pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, &soon);
    return 0;
}
