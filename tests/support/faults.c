// A library for LD_PRELOAD. Each fault is a file with one number in the directory $FAULTS_DIRECTORY, so that a test
// can begin and end it while the process runs.
//
//   sync_ms          fsync and fdatasync take this much longer
//   real_sync        1: they also sync, which only a test that cuts the power needs
//   kill_at_sync     the process is killed instead of its sync with this number
//   clock_seconds    is added to the real time
//   ballast_bytes    memory that the process keeps resident
//
// A fault that takes effect creates the file NAME.fired beside its own.
//
// With $FAULTS_SLOW_FILE, sync_ms delays only the first sync of a file whose path contains that text.
//
// Bytes on a socket that begin with PANIC cause a panic in the library that reads them.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { POLL_MS = 100, SYNC_STEP_MS = 10 };

static atomic_long sync_ms, real_sync, kill_at_sync, clock_seconds;
static int (*real_clock_gettime)(clockid_t, struct timespec *);

static long read_fault(const char *name) {
    char path[4096];
    long value = 0;
    snprintf(path, sizeof path, "%s/%s", getenv("FAULTS_DIRECTORY"), name);
    FILE *file = fopen(path, "re");
    if (!file) return 0;
    if (fscanf(file, "%ld", &value) != 1) value = 0;
    fclose(file);
    return value;
}

static void note_fired(const char *name, atomic_flag *was_noted) {
    if (atomic_flag_test_and_set(was_noted)) return;
    char path[4096];
    snprintf(path, sizeof path, "%s/%s.fired", getenv("FAULTS_DIRECTORY"), name);
    close(open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0644));
}

#define FIRED(name) do { static atomic_flag was_noted = ATOMIC_FLAG_INIT; note_fired(name, &was_noted); } while (0)

static void resize_ballast(long bytes) {
    static void *ballast;
    static long held_bytes;
    if (bytes == held_bytes) return;
    if (held_bytes) munmap(ballast, held_bytes);
    if (bytes) ballast = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    held_bytes = bytes;
    if (bytes && ballast != MAP_FAILED) FIRED("ballast_bytes");
}

static void load_faults(void) {
    sync_ms = read_fault("sync_ms");
    real_sync = read_fault("real_sync");
    kill_at_sync = read_fault("kill_at_sync");
    clock_seconds = read_fault("clock_seconds");
    resize_ballast(read_fault("ballast_bytes"));
}

static void *follow_faults(void *unused) {
    for (;;) {
        usleep(POLL_MS * 1000);
        load_faults();
    }
    return unused;
}

__attribute__((constructor)) static void begin(void) {
    pthread_t thread;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    load_faults();
    pthread_create(&thread, NULL, follow_faults, NULL);
}

static int is_slow(int file) {
    static atomic_flag was_delayed = ATOMIC_FLAG_INIT;
    const char *slow_file = getenv("FAULTS_SLOW_FILE");
    if (!slow_file) return 1;

    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || !strstr(path, slow_file)) return 0;
    return !atomic_flag_test_and_set(&was_delayed);
}

// Waits in steps, so that a sync that hangs returns as soon as the fault ends.
static int delay_sync(int file) {
    if (!sync_ms || !is_slow(file)) return 0;
    FIRED("sync_ms");
    for (long waited_ms = 0; waited_ms < sync_ms; waited_ms += SYNC_STEP_MS) usleep(SYNC_STEP_MS * 1000);
    return 0;
}

// By default the real sync is left out, because a busy disk must not look like a fault.
static int sync_file(long call, int file) {
    static atomic_long syncs;
    if (++syncs == kill_at_sync) {
        FIRED("kill_at_sync");
        raise(SIGKILL);
    }
    if (!real_sync) return delay_sync(file);
    FIRED("real_sync");
    return syscall(call, file);
}

int fsync(int file) { return sync_file(SYS_fsync, file); }

int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    // The allocator asks for the time before the constructor has run.
    int result = real_clock_gettime ? real_clock_gettime(clock, time) : syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && clock_seconds) {
        time->tv_sec += clock_seconds;
        FIRED("clock_seconds");
    }
    return result;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

// Reports more bytes than the buffer has.
ssize_t recv(int socket, void *buffer, size_t size, int flags) {
    ssize_t received = syscall(SYS_recvfrom, socket, buffer, size, flags, NULL, NULL);
    return received >= 5 && !memcmp(buffer, "PANIC", 5) ? (ssize_t)size + 1 : received;
}
