/* Preloaded into a node by `blockraft-bench chaos`. While the file $BLOCKRAFT_CHAOS_DISK exists, every flush waits: for the
 * milliseconds that the file names, or until the file is gone if it names 0. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void wait_for_disk(void) {
    const char *path = getenv("BLOCKRAFT_CHAOS_DISK");
    FILE *file;
    while (path && (file = fopen(path, "re"))) {
        unsigned ms = 0;
        int is_slow = fscanf(file, "%u", &ms) == 1 && ms > 0;
        fclose(file);
        usleep(1000 * (is_slow ? ms : 20));
        if (is_slow) return;
    }
}

int fsync(int file) { wait_for_disk(); return syscall(SYS_fsync, file); }
int fdatasync(int file) { wait_for_disk(); return syscall(SYS_fdatasync, file); }
int msync(void *address, size_t length, int flags) { wait_for_disk(); return syscall(SYS_msync, address, length, flags); }
