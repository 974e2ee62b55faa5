/* The floor of a write: the messages, thread hops and syncs of three members, without any other work.
 * There is no TLS, HTTP/2, Raft or store.
 *
 *     cc -O2 chaos/bench/floor.c -lm -o floor
 *     floor BYTES BATCH RATE SECONDS DIRECTORY
 *     floor 26000 8 100 5 .    # pods, in batches of eight
 *     floor 90000 1 40 30 .    # the steady load
 *     floor 500 1 100 6 .      # leases
 *     floor 22000 1 120 5 .    # the control plane
 *     floor 256 256 60 3 .     # small values
 *
 * It sends RATE batches a second, each of BATCH writes of BYTES, and each member has a watcher.
 * A sync takes 1 ms longer than the disk needs, as on the emulated cloud volumes. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <math.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* The adapter has the first three threads, and the node the next two. */
enum role { SERVE, MAIN, APPLY, NODE, LOG, CLIENT, ROLES };
enum step { REQUEST, PROPOSE, APPEND, REPLICATE, WRITE, SYNCED, ACK, RUN, EXECUTE, EVENT, ANSWER, DONE, IGNORE };
enum { MEMBERS = 3, LEADER = 0, THREADS = MEMBERS * ROLES, QUEUED = 4096, BATCHES_MAX = 1 << 20 };
enum { FILE_BYTES = 64 << 20, PAYLOAD_BYTES = 1 << 18, SYNC_MICROSECONDS = 1000 };

struct message {
    int step, origin, id, bytes;
};

static struct thread {
    pthread_t id;
    pthread_mutex_t lock;
    struct message queue[QUEUED];
    int head, tail, epoll, wake, file, sockets[THREADS];
    long offset;
} threads[THREADS];

static __thread int self;
static int size, votes[BATCHES_MAX];
static double began[BATCHES_MAX], latencies[BATCHES_MAX];
static char payload[PAYLOAD_BYTES] __attribute__((aligned(4096)));
static sem_t answered;

static long check(long result) {
    if (result >= 0) return result;
    perror("floor");
    exit(2);
}

static double microseconds(clockid_t clock) {
    struct timespec time;
    check(clock_gettime(clock, &time));
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static int process_of(int thread) {
    int role = thread % ROLES;
    return role == CLIENT ? -1 : 2 * (thread / ROLES) + (role >= NODE);
}

/* Sends the message through a socket, or through a queue if it stays in its process. */
static void pass(struct message message, enum step step, int member, enum role role, int bytes) {
    int to = member * ROLES + role;
    message.step = step;
    message.bytes = bytes;
    if (process_of(to) != process_of(self)) {
        struct iovec parts[] = {{&message, sizeof message}, {payload, bytes}};
        check(writev(threads[self].sockets[to], parts, 2));
        return;
    }
    struct thread *thread = &threads[to];
    pthread_mutex_lock(&thread->lock);
    int must_wake = thread->head == thread->tail && to != self;
    thread->queue[thread->tail++ % QUEUED] = message;
    pthread_mutex_unlock(&thread->lock);
    if (must_wake) check(eventfd_write(thread->wake, 1));
}

static int take(struct thread *thread, struct message *message) {
    pthread_mutex_lock(&thread->lock);
    int has_one = thread->head != thread->tail;
    if (has_one) *message = thread->queue[thread->head++ % QUEUED];
    pthread_mutex_unlock(&thread->lock);
    return has_one;
}

static void write_log(struct thread *thread) {
    if (thread->offset + size > FILE_BYTES) thread->offset = 0;
    thread->offset += check(pwrite(thread->file, payload, size, thread->offset));
    check(fdatasync(thread->file));
    usleep(SYNC_MICROSECONDS);
}

/* The path of a write, from the top down. */
static void handle(struct message message) {
    int here = self / ROLES;
    switch (message.step) {
    case REQUEST:
        return pass(message, PROPOSE, here, MAIN, size);
    case PROPOSE:
        return pass(message, APPEND, LEADER, NODE, size);
    case APPEND:
        for (int follower = 1; follower < MEMBERS; follower++) pass(message, REPLICATE, follower, NODE, size);
        return pass(message, WRITE, here, LOG, size);
    case REPLICATE:
        return pass(message, WRITE, here, LOG, size);
    case WRITE:
        write_log(&threads[self]);
        return pass(message, SYNCED, here, NODE, 0);
    case SYNCED:
        return pass(message, ACK, LEADER, NODE, 0);
    case ACK:
        if (++votes[message.id] != MEMBERS / 2 + 1) return;
        pass(message, IGNORE, message.origin, MAIN, 0);
        for (int member = 0; member < MEMBERS; member++) pass(message, RUN, member, MAIN, size);
        return;
    case RUN:
        return pass(message, EXECUTE, here, APPLY, size);
    case EXECUTE:
        if (here == message.origin) pass(message, ANSWER, here, SERVE, 0);
        return pass(message, EVENT, here, SERVE, 0);
    case EVENT:
        return pass(message, IGNORE, here, CLIENT, size);
    case ANSWER:
        return pass(message, DONE, here, CLIENT, 0);
    case DONE:
        latencies[message.id] = microseconds(CLOCK_MONOTONIC) - began[message.id];
        sem_post(&answered);
    }
}

static void *run(void *number) {
    self = (long)number;
    struct thread *thread = &threads[self];
    char buffer[PAYLOAD_BYTES];
    for (;;) {
        struct epoll_event events[THREADS];
        struct message message;
        int count = epoll_wait(thread->epoll, events, THREADS, -1);
        for (int i = 0; i < count; i++) {
            int socket = events[i].data.fd;
            if (socket == thread->wake) continue;
            check(recv(socket, &message, sizeof message, MSG_WAITALL));
            if (message.bytes) check(recv(socket, buffer, message.bytes, MSG_WAITALL));
            handle(message);
        }
        while (take(thread, &message)) handle(message);
    }
    return NULL;
}

static void watch(struct thread *thread, int descriptor, int flags) {
    struct epoll_event event = {EPOLLIN | flags, {.fd = descriptor}};
    check(epoll_ctl(thread->epoll, EPOLL_CTL_ADD, descriptor, &event));
}

static void attach(int thread, int peer, int socket) {
    int on = 1;
    check(setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on));
    threads[thread].sockets[peer] = socket;
    watch(&threads[thread], socket, 0);
}

static void connect_all(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    int listener = check(socket(AF_INET, SOCK_STREAM, 0));
    check(bind(listener, &address, length));
    check(listen(listener, 1));
    check(getsockname(listener, &address, &length));
    for (int one = 0; one < THREADS; one++) {
        for (int other = 0; other < one; other++) {
            int outgoing = check(socket(AF_INET, SOCK_STREAM, 0));
            check(connect(outgoing, &address, length));
            attach(one, other, outgoing);
            attach(other, one, check(accept(listener, NULL, NULL)));
        }
    }
}

/* The file is full of zeros, so that no sync has to record a new size. */
static int create_log(const char *directory) {
    int file = check(open(directory, O_TMPFILE | O_RDWR | O_DIRECT, 0600));
    for (long at = 0; at < FILE_BYTES; at += PAYLOAD_BYTES) check(pwrite(file, payload, PAYLOAD_BYTES, at));
    check(fsync(file));
    check(fcntl(file, F_SETFL, 0));
    return file;
}

static void start_threads(const char *directory) {
    for (int i = 0; i < THREADS; i++) {
        struct thread *thread = &threads[i];
        thread->epoll = check(epoll_create1(0));
        thread->wake = check(eventfd(0, 0));
        watch(thread, thread->wake, EPOLLET);
        if (i % ROLES == LOG) thread->file = create_log(directory);
    }
    connect_all();
    for (long i = 0; i < THREADS; i++) check(-pthread_create(&threads[i].id, NULL, run, (void *)i));
}

static double cpu_of(int thread) {
    clockid_t clock;
    check(-pthread_getcpuclockid(threads[thread].id, &clock));
    return microseconds(clock);
}

static int compare(const void *one, const void *other) {
    double difference = *(const double *)one - *(const double *)other;
    return (difference > 0) - (difference < 0);
}

static int usage(void) {
    fprintf(stderr, "usage: floor BYTES BATCH RATE SECONDS DIRECTORY, with at most %d bytes in a batch\n", PAYLOAD_BYTES);
    return 2;
}

int main(int count, char **words) {
    if (count != 6) return usage();
    int batch = atoi(words[2]);
    int rate = atoi(words[3]);
    int seconds = atoi(words[4]);
    int batches = rate * seconds;
    size = atoi(words[1]) * batch;
    if (size < 1 || size > PAYLOAD_BYTES || batches < 1 || batches > BATCHES_MAX) return usage();
    /* A rate that the machine cannot take would fill the sockets, and block all threads. */
    alarm(2 * seconds + 60);
    sem_init(&answered, 0, 0);
    start_threads(words[5]);

    self = CLIENT;
    for (int id = 0; id < batches; id++) {
        struct message message = {.origin = id % MEMBERS, .id = id};
        began[id] = microseconds(CLOCK_MONOTONIC);
        pass(message, REQUEST, message.origin, SERVE, size);
        usleep(-log(1 - drand48()) / rate * 1e6);
    }
    for (int id = 0; id < batches; id++) sem_wait(&answered);

    double cpu = 0;
    for (int i = 0; i < THREADS; i++) cpu += i % ROLES == CLIENT ? 0 : cpu_of(i);
    double writes = (double)batches * batch;
    qsort(latencies, batches, sizeof *latencies, compare);
    printf("CPU time for a write: %.0f us\n", cpu / writes);
    printf("of which the leader's thread: %.0f us\n", cpu_of(LEADER * ROLES + NODE) / writes);
    printf("p50: %.1f ms\n", latencies[batches / 2] / 1e3);
    printf("p99.9: %.1f ms\n", latencies[batches * 999L / 1000] / 1e3);
}
