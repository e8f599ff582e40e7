/* Changes the clocks of the process that preloads it. $SKEW_FILE holds two 64-bit numbers: the nanoseconds that are added to the wall
 * clock, and the percentage by which the monotonic clock runs fast. The file is mapped, so a write to it is a jump of the wall clock. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile struct {
    int64_t offset, drift;
} *settings;

[[gnu::constructor]] static void map_settings() {
    const char *path = getenv("SKEW_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *at = mmap(nullptr, sizeof *settings, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (at != MAP_FAILED)
        settings = at;
}

static __int128 to_nanos(const struct timespec *time) {
    return (__int128)time->tv_sec * 1000000000 + time->tv_nsec;
}

static struct timespec from_nanos(__int128 nanos) {
    return (struct timespec){nanos / 1000000000, nanos % 1000000000};
}

/* Rust waits for a futex until a time of the monotonic clock, which must be converted back for the kernel. */
long syscall(long number, ...) {
    static long (*original)(long, ...);
    if (!original)
        original = dlsym(RTLD_NEXT, "syscall");
    long args[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++)
        args[at] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (settings && number == SYS_futex && ((int)args[1] & ~FUTEX_PRIVATE_FLAG) == FUTEX_WAIT_BITSET && args[3]) {
        deadline = from_nanos(to_nanos((struct timespec *)args[3]) * 100 / (100 + settings->drift));
        args[3] = (long)&deadline;
    }
    return original(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

int clock_gettime(clockid_t clock, struct timespec *out) {
    int result = (int)syscall(SYS_clock_gettime, clock, out);
    if (result != 0 || !settings)
        return result;
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)
        *out = from_nanos(to_nanos(out) + settings->offset);
    else if (clock == CLOCK_MONOTONIC)
        *out = from_nanos(to_nanos(out) * (100 + settings->drift) / 100);
    return 0;
}
