/* Preloaded into a devnet by write_stops.rs. A member has a fault while a file of that name exists
 * in its directory: `full`, `hang` or `ahead`. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static char datadir[PATH_MAX];

__attribute__((constructor)) static void find_datadir(int count, char **arguments) {
    for (int index = 0; index < count; index++) {
        char *name = strstr(arguments[index], "/node.toml");
        if (name) snprintf(datadir, sizeof datadir, "%.*s", (int)(name - arguments[index]), arguments[index]);
    }
}

static int has_fault(const char *name) {
    char path[PATH_MAX + 16];
    snprintf(path, sizeof path, "%s/%s", datadir, name);
    return datadir[0] && access(path, F_OK) == 0;
}

int statvfs(const char *path, struct statvfs *space) {
    int (*real)(const char *, struct statvfs *) = dlsym(RTLD_NEXT, "statvfs");
    int result = real(path, space);
    if (result == 0 && has_fault("full")) space->f_bavail = (18 << 20) / space->f_frsize;
    return result;
}

int fdatasync(int file) {
    while (has_fault("hang")) usleep(20000);
    return syscall(SYS_fdatasync, file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && has_fault("ahead")) time->tv_sec += 3600;
    return result;
}
