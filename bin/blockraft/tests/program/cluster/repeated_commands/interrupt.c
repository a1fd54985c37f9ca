/* Preloaded into a command by repeated_commands.rs. Prints a line before each flush, rename, link and deletion, and kills the
 * process before the one whose number is $INTERRUPT_AT. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

static int count;

static void step(const char *call) {
    dprintf(2, "\nSTEP %s\n", call);
    if (__sync_add_and_fetch(&count, 1) == atoi(getenv("INTERRUPT_AT"))) raise(SIGKILL);
}

#define INTERCEPT(name, parameters, arguments)                       \
    int name parameters {                                            \
        step(#name);                                                 \
        return ((int(*) parameters)dlsym(RTLD_NEXT, #name))arguments; \
    }

INTERCEPT(fsync, (int file), (file))
INTERCEPT(fdatasync, (int file), (file))
INTERCEPT(rename, (const char *from, const char *to), (from, to))
INTERCEPT(unlink, (const char *path), (path))
INTERCEPT(linkat, (int a, const char *from, int b, const char *to, int flags), (a, from, b, to, flags))
