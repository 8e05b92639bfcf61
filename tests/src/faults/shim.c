// An LD_PRELOAD library that injects disk, DNS and clock faults into one kvd process. Environment
// variables select the faults, and all other calls pass through unchanged.
//
// KVD_SHIM_TEAR=PART:N   completes only half of the Nth write to a file whose path contains PART and
//                        kills the process, like a machine crash during a write
// KVD_SHIM_LYING_SYNC=1  makes syncs report success without doing anything
// KVD_SHIM_CLOCK_S=N     shifts the wall clock forward by N seconds, or back if N is negative
// KVD_SHIM_CLOCK_FILE=F  shifts it by the 64-bit number in file F instead, which may change at any time
// KVD_SHIM_SUSPEND=1     shifts the monotonic clock back instead, so that it misses a pause as in a suspend
// KVD_SHIM_DELAY_FILE=F  delays syncs, reads from disk and DNS lookups by the three 64-bit numbers of
//                        milliseconds in file F, which may change at any time. Lookups fail if theirs is -1
// KVD_SHIM_EXTRA_IP=IP   resolves every host name to 127.0.0.1 and IP, in that order
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static char tear_part[64];
static long tear_at;
static atomic_long writes;
static int lying_sync;
static int suspend;
static long clock_s;
static volatile long *clock_offset = &clock_s;
enum { SYNC, READ, LOOKUP, CALLS };
static long no_delays[CALLS];
static volatile long *delays_ms = no_delays;

__attribute__((constructor)) static void read_environment(void) {
    const char *tear = getenv("KVD_SHIM_TEAR");
    if (tear && sscanf(tear, "%63[^:]:%ld", tear_part, &tear_at) != 2) abort();
    lying_sync = getenv("KVD_SHIM_LYING_SYNC") != NULL;
    suspend = getenv("KVD_SHIM_SUSPEND") != NULL;
    const char *seconds = getenv("KVD_SHIM_CLOCK_S");
    if (seconds) clock_s = atol(seconds);
    const char *file = getenv("KVD_SHIM_CLOCK_FILE");
    if (file) clock_offset = mmap(NULL, sizeof clock_s, PROT_READ, MAP_SHARED, open(file, O_RDONLY), 0);
    file = getenv("KVD_SHIM_DELAY_FILE");
    if (file) delays_ms = mmap(NULL, sizeof no_delays, PROT_READ, MAP_SHARED, open(file, O_RDONLY), 0);
    if (clock_offset == MAP_FAILED || delays_ms == MAP_FAILED) abort();
}

static void delay(int call) {
    for (long waited_ms = 0, left_ms; (left_ms = delays_ms[call] - waited_ms) > 0; waited_ms += 10)
        usleep(1000 * (left_ms < 10 ? left_ms : 10));
}

ssize_t pread64(int fd, void *data, size_t length, off_t offset) {
    delay(READ);
    return syscall(SYS_pread64, fd, data, length, offset);
}

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    delay(LOOKUP);
    __typeof__(&getaddrinfo) real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (delays_ms[LOOKUP] < 0) return EAI_AGAIN;
    const char *extra = getenv("KVD_SHIM_EXTRA_IP");
    int error = real(extra ? "127.0.0.1" : host, service, hints, found);
    if (error || !extra) return error;
    while (*found) found = &(*found)->ai_next;
    return real(extra, service, hints, found);
}

static int should_tear(int fd) {
    if (!tear_at) return 0;
    char link[64], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return 0;
    path[length] = 0;
    return strstr(path, tear_part) && atomic_fetch_add(&writes, 1) + 1 == tear_at;
}

ssize_t pwrite64(int fd, const void *data, size_t length, off_t offset) {
    if (should_tear(fd)) {
        syscall(SYS_pwrite64, fd, data, length / 2, offset);
        kill(getpid(), SIGKILL);
        pause();
    }
    return syscall(SYS_pwrite64, fd, data, length, offset);
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t offset) {
    return pwrite64(fd, data, length, offset);
}

ssize_t write(int fd, const void *data, size_t length) {
    if (should_tear(fd)) {
        syscall(SYS_write, fd, data, length / 2);
        kill(getpid(), SIGKILL);
        pause();
    }
    return syscall(SYS_write, fd, data, length);
}

int fdatasync(int fd) {
    delay(SYNC);
    return lying_sync ? 0 : (int)syscall(SYS_fdatasync, fd);
}

int fsync(int fd) {
    delay(SYNC);
    return lying_sync ? 0 : (int)syscall(SYS_fsync, fd);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = (int)syscall(SYS_clock_gettime, clock, now);
    if (!failed && !suspend && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += *clock_offset;
    if (!failed && suspend && clock == CLOCK_MONOTONIC) now->tv_sec -= *clock_offset;
    return failed;
}
