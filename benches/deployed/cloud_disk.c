/* Preloaded into a broker. It delays each durable write by DISK_DELAY_US, and counts it in the file DISK_COUNTER. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

static __typeof__(fsync) *real_fsync, *real_fdatasync;
static __typeof__(pwrite64) *real_pwrite;
static uint64_t *counter;
static int delay_us;

[[gnu::constructor]] static void start() {
    real_fsync = dlsym(RTLD_NEXT, "fsync");
    real_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    real_pwrite = dlsym(RTLD_NEXT, "pwrite64");
    delay_us = atoi(getenv("DISK_DELAY_US"));
    int file = open(getenv("DISK_COUNTER"), O_RDWR);
    counter = mmap(nullptr, sizeof *counter, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (counter == MAP_FAILED) abort();
    close(file);
}

static void wait_for_disk() {
    __atomic_fetch_add(counter, 1, __ATOMIC_RELAXED);
    if (delay_us > 0) usleep(delay_us);
}

int fsync(int file) {
    wait_for_disk();
    return real_fsync(file);
}

int fdatasync(int file) {
    wait_for_disk();
    return real_fdatasync(file);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) wait_for_disk();
    return real_pwrite(file, bytes, count, offset);
}
