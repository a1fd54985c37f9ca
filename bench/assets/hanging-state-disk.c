/* Preloaded into a node by stalled_follower.py and lagging_members.rs.
 * Flushes of the state wait while a file `hang` exists beside its shards. */
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    char link[64], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    char *shard = readlink(link, path, sizeof path - 1) > 0 ? strstr(path, "/state-") : NULL;
    if (shard) {
        strcpy(shard, "/hang");
        while (access(path, F_OK) == 0) usleep(20000);
    }
    return syscall(SYS_fdatasync, file);
}
