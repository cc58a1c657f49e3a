/*
 * Preloaded into nodes to slow their monotonic clock. The file SCHEDULE holds one `struct schedule`, which clock.rs writes.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
/* The kernel compares the deadlines of timed waits with its own clock. The lead keeps them from expiring at once. */
#define LEAD_NS (86400 * SECOND_NS)

/* From `begin_ns` on, the clock is `divisor` times slower than the real one. A phase that begins at INT64_MAX is unused. */
struct phase { int64_t begin_ns, divisor; };
struct schedule { struct phase startup, counting; };

static const volatile struct schedule *schedule;

__attribute__((constructor)) static void map_schedule(void) {
    int file = open(SCHEDULE, O_RDONLY);
    void *mapped = mmap(NULL, sizeof *schedule, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) _exit(70);
    close(file);
    schedule = mapped;
}

/* Counts exclude the instructions and system calls of this library, so it must not call into the C library. */
static int real_clock(clockid_t clock, struct timespec *time) {
#if defined(__x86_64__)
    long result = SYS_clock_gettime;
    __asm__ volatile("syscall" : "+a"(result) : "D"((long)clock), "S"(time) : "rcx", "r11", "memory");
#elif defined(__aarch64__)
    register long number __asm__("x8") = SYS_clock_gettime;
    register long result __asm__("x0") = clock;
    register struct timespec *destination __asm__("x1") = time;
    __asm__ volatile("svc 0" : "+r"(result) : "r"(number), "r"(destination) : "memory");
#else
#error "unsupported architecture"
#endif
    return result == 0 ? 0 : -1;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock(clock, time);
    if (result != 0 || clock != CLOCK_MONOTONIC || !schedule) return result;
    int64_t real = time->tv_sec * SECOND_NS + time->tv_nsec;
    int64_t turn = schedule->counting.begin_ns < real ? schedule->counting.begin_ns : real;
    int64_t slowed = LEAD_NS + schedule->startup.begin_ns + (turn - schedule->startup.begin_ns) / schedule->startup.divisor +
                     (real - turn) / schedule->counting.divisor;
    time->tv_sec = slowed / SECOND_NS;
    time->tv_nsec = slowed % SECOND_NS;
    return 0;
}

int epoll_wait(int poller, struct epoll_event *events, int capacity, int timeout_ms) {
    int64_t divisor = schedule->counting.begin_ns == INT64_MAX ? schedule->startup.divisor : schedule->counting.divisor;
    int64_t real_ms = timeout_ms > 0 ? timeout_ms * divisor : timeout_ms;
    return epoll_pwait(poller, events, capacity, real_ms > INT_MAX ? INT_MAX : (int)real_ms, NULL);
}
