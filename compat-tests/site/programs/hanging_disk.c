// Preloaded into a node: its writes to files and its syncs wait while the file that $DISK_HANGS names exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void wait_for_disk() {
    const char *marker = getenv("DISK_HANGS");
    while (marker && access(marker, F_OK) == 0) {
        usleep(50000);
    }
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    wait_for_disk();
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}

int fsync(int file) {
    wait_for_disk();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    wait_for_disk();
    return syscall(SYS_fdatasync, file);
}
