/* The server in the image, and every client. It is written in C so that its own cost is small.
 *
 * serve DELAY_MS tcp|udp        After a delay, listen on TCP port 80, and with "udp" on UDP too.
 *                               Exit at once on SIGTERM, like a server without a graceful shutdown.
 * check                         Exit with 0 if the local server answers and /sick does not exist.
 * ask IP PORT COUNT tcp|udp     Make requests in turn, each from a new socket.
 * requests IP PORT PERIOD_MS HOLD_MS
 *                               Open connections at a fixed rate, whose answers take HOLD_MS.
 * keep IP PORT PERIOD_MS        Make requests on one connection. Like a pool, replace it without
 *                               an error if the server closes it between two requests.
 * flow IP PORT PERIOD_MS        Make requests from one UDP socket.
 * connection|request|bulk IP PORT COUNT
 *                               Print the nanoseconds per connection, request or MiB in each sample.
 *
 * A request is "G" and the milliseconds to wait, or "B" and the MiB to send. The answer to "G" is
 * the server's host name. For each request, ask, requests, keep and flow print "START ok HOST" or
 * "START ERROR", where START is in monotonic seconds.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 80, SOCKETS_MAX = 512, MIB = 1 << 20, TIMEOUT_MS = 5000, SAMPLES = 9 };
enum { LISTENER, DATAGRAMS, FIRST_CONNECTION }; /* positions in the server's table */

static struct pollfd sockets[SOCKETS_MAX];
static double times[SOCKETS_MAX]; /* of each socket: when its answer is due, or when it was opened */
static int socket_count;
static volatile sig_atomic_t is_stopping;
static struct sockaddr_in target = {.sin_family = AF_INET};
static char message[64];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int ms_until(double deadline) {
    double left_s = deadline - now();
    return left_s < 0 ? 0 : left_s * 1e3 + 1;
}

static void fail(const char *action) {
    perror(action);
    exit(1);
}

static void exit_at_once(int signal) { _exit(0); }

static void begin_to_stop(int signal) { is_stopping = true; }

static void watch(int fd, short events, double time) {
    sockets[socket_count] = (struct pollfd){.fd = fd, .events = events};
    times[socket_count++] = time;
}

static void forget(int index) {
    close(sockets[index].fd);
    sockets[index] = sockets[--socket_count];
    times[index] = times[socket_count];
}

static int listening(int type) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    int fd = socket(AF_INET, type, 0);
    if (bind(fd, (struct sockaddr *)&address, sizeof address)) fail("bind");
    if (type == SOCK_STREAM) listen(fd, SOCKETS_MAX);
    return fd;
}

static void send_mib(int fd, int count) {
    static int zeros;
    if (!zeros && ftruncate(zeros = memfd_create("zeros", 0), MIB)) fail("ftruncate");
    while (count--)
        for (off_t offset = 0; offset < MIB;)
            if (sendfile(fd, zeros, &offset, MIB - offset) <= 0) return;
}

static void serve_connection(int index, const char *host) {
    int fd = sockets[index].fd;
    if (sockets[index].revents) {
        int size = read(fd, message, sizeof message - 1);
        if (size <= 0) return forget(index);
        message[size] = 0;
        int amount = atoi(message + 1);
        if (message[0] == 'B') return send_mib(fd, amount);
        times[index] = amount ? now() + amount / 1e3 : 0;
        if (amount) return;
    } else if (!times[index] || times[index] > now()) {
        return;
    }
    times[index] = 0;
    send(fd, host, strlen(host), 0);
}

static void serve(int delay_ms, bool has_udp) {
    char host[sizeof message] = "";
    gethostname(host, sizeof host - 1);
    signal(SIGTERM, exit_at_once); /* PID 1 ignores a signal that has no handler */
    usleep(delay_ms * 1000);
    watch(listening(SOCK_STREAM), POLLIN, 0);
    watch(has_udp ? listening(SOCK_DGRAM) : -1, POLLIN, 0);
    for (;;) {
        double due = 0;
        for (int i = FIRST_CONNECTION; i < socket_count; i++)
            if (times[i] && (!due || times[i] < due)) due = times[i];
        if (poll(sockets, socket_count, due ? ms_until(due) : -1) < 0) continue;
        for (int i = socket_count - 1; i >= FIRST_CONNECTION; i--) serve_connection(i, host);
        if (sockets[LISTENER].revents && socket_count < SOCKETS_MAX)
            watch(accept(sockets[LISTENER].fd, NULL, NULL), POLLIN, 0);
        if (sockets[DATAGRAMS].revents) {
            struct sockaddr_in peer;
            socklen_t size = sizeof peer;
            int fd = sockets[DATAGRAMS].fd;
            recvfrom(fd, message, sizeof message, 0, (struct sockaddr *)&peer, &size);
            sendto(fd, host, strlen(host), 0, (struct sockaddr *)&peer, size);
        }
    }
}

/* Return a socket that is connected to the target, or -1. */
static int dial(int type, int timeout_ms) {
    struct timeval timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000};
    int fd = socket(AF_INET, type, 0);
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    if (!connect(fd, (struct sockaddr *)&target, sizeof target)) return fd;
    if (type & SOCK_NONBLOCK && errno == EINPROGRESS) return fd;
    close(fd);
    return -1;
}

/* Make one request, and return the result of read(2) for its answer. */
static int exchange(int fd) {
    if (fd < 0 || write(fd, "G0", 2) < 0) return -1;
    return read(fd, message, sizeof message);
}

static void report(double start, int size) {
    if (size > 0)
        printf("%.3f ok %.*s\n", start, size, message);
    else
        printf("%.3f %s\n", start, size ? strerrorname_np(errno) : "EOF");
}

static void ask(int count, int type) {
    while (count--) {
        double start = now();
        int fd = dial(type, TIMEOUT_MS);
        report(start, exchange(fd));
        close(fd);
    }
}

/* After SIGTERM, this waits for the requests in progress, so that each one has a result. */
static void requests(int period_ms, int hold_ms) {
    for (double next = now(); socket_count || !is_stopping;) {
        if (now() >= next) {
            next += period_ms / 1e3;
            if (!is_stopping) {
                int fd = dial(SOCK_STREAM | SOCK_NONBLOCK, 0);
                fd < 0 ? report(now(), -1) : watch(fd, POLLOUT, now());
            }
        }
        if (poll(sockets, socket_count, ms_until(next)) < 0) continue;
        for (int i = socket_count - 1; i >= 0; i--) {
            if (sockets[i].revents == POLLOUT) {
                dprintf(sockets[i].fd, "G%d", hold_ms);
                sockets[i].events = POLLIN;
            } else if (sockets[i].revents) {
                report(times[i], read(sockets[i].fd, message, sizeof message));
                forget(i);
            } else if (!ms_until(times[i] + TIMEOUT_MS / 1e3)) {
                errno = ETIMEDOUT;
                report(times[i], -1);
                forget(i);
            }
        }
    }
}

static void reuse(int type, int period_ms) {
    sigset_t stop;
    sigemptyset(&stop);
    sigaddset(&stop, SIGTERM);
    for (int fd = -1; !is_stopping;) {
        sigprocmask(SIG_BLOCK, &stop, NULL); /* the signal would interrupt the request */
        double start = now();
        bool is_readable = fd >= 0 && poll(&(struct pollfd){fd, POLLIN}, 1, 0);
        if (is_readable && type == SOCK_STREAM) {
            close(fd);
            fd = -1;
        } else if (is_readable) {
            recv(fd, message, sizeof message, MSG_DONTWAIT); /* a late answer */
        }
        if (fd < 0) fd = dial(type, type == SOCK_STREAM ? TIMEOUT_MS : 1000);
        int size = exchange(fd);
        report(start, size);
        if (size <= 0 && type == SOCK_STREAM) {
            close(fd);
            fd = -1;
        }
        sigprocmask(SIG_UNBLOCK, &stop, NULL);
        usleep(period_ms * 1000);
    }
}

static void receive_mib(int fd, int count) {
    dprintf(fd, "B%d", count);
    for (long left = (long)count * MIB, size; left; left -= size)
        if ((size = recv(fd, NULL, left, MSG_TRUNC)) <= 0) fail("bulk");
}

static void measure(const char *operation, int count) {
    bool is_bulk = !strcmp(operation, "bulk");
    bool reconnects = !strcmp(operation, "connection");
    int fd = reconnects ? -1 : dial(SOCK_STREAM, TIMEOUT_MS);
    for (int sample = -1; sample < SAMPLES; sample++) { /* the first one warms up */
        double start = now();
        if (is_bulk) receive_mib(fd, count);
        for (int i = 0; !is_bulk && i < count; i++) {
            if (reconnects) fd = dial(SOCK_STREAM, TIMEOUT_MS);
            if (exchange(fd) <= 0) fail(operation);
            if (reconnects) close(fd);
        }
        if (sample >= 0) printf("%.0f ", (now() - start) * 1e9 / count);
    }
}

int main(int argc, char **argv) {
    const char *mode = argv[1];
    signal(SIGPIPE, SIG_IGN);
    if (!strcmp(mode, "serve")) serve(atoi(argv[2]), !strcmp(argv[3], "udp"));
    if (!strcmp(mode, "check")) {
        target.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
        target.sin_port = htons(PORT);
        return !access("/sick", F_OK) || exchange(dial(SOCK_STREAM, TIMEOUT_MS)) <= 0;
    }
    inet_aton(argv[2], &target.sin_addr);
    target.sin_port = htons(atoi(argv[3]));
    int number = atoi(argv[4]);
    signal(SIGTERM, begin_to_stop);
    setlinebuf(stdout);
    if (!strcmp(mode, "ask"))
        ask(number, strcmp(argv[5], "udp") ? SOCK_STREAM : SOCK_DGRAM);
    else if (!strcmp(mode, "requests"))
        requests(number, atoi(argv[5]));
    else if (!strcmp(mode, "keep"))
        reuse(SOCK_STREAM, number);
    else if (!strcmp(mode, "flow"))
        reuse(SOCK_DGRAM, number);
    else
        measure(mode, number);
    return 0;
}
