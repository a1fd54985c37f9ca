// Works around two limits of qemu-user 7.2 in MDBX's memory maps. build.sh links it into the emulated program with `--wrap`.
#define _GNU_SOURCE
#include <stdint.h>
#include <sys/mman.h>
#include <unistd.h>

#define MAP_BYTES_MAX ((intptr_t)1 << 30)

int __real_mdbx_env_set_geometry(void *env, intptr_t lower, intptr_t now, intptr_t upper, intptr_t growth, intptr_t shrink, intptr_t page);
void *__real_mmap64(void *address, size_t length, int protection, int flags, int file, off64_t offset);

// qemu keeps a record of each mapped page. An environment maps at least 256 GiB, whose records would take more than 1 GB.
int __wrap_mdbx_env_set_geometry(void *env, intptr_t lower, intptr_t now, intptr_t upper, intptr_t growth, intptr_t shrink, intptr_t page) {
    return __real_mdbx_env_set_geometry(env, lower, now, upper < MAP_BYTES_MAX ? upper : MAP_BYTES_MAX, growth, shrink, page);
}

// With pages larger than the host's, qemu cuts a map at the end of its file, so a read crashes once the file has grown. It does not
// cut a map that mremap extends, so this maps one page of the file, and extends it over a reserved range.
void *__wrap_mmap64(void *address, size_t length, int protection, int flags, int file, off64_t offset) {
    if (file < 0 || !(flags & MAP_SHARED)) return __real_mmap64(address, length, protection, flags, file, offset);

    int placement = flags & (MAP_FIXED | MAP_FIXED_NOREPLACE);
    void *range = __real_mmap64(address, length, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | placement, -1, 0);
    if (range == MAP_FAILED) return MAP_FAILED;
    void *first_page = __real_mmap64(NULL, getpagesize(), protection, flags & ~placement, file, offset);
    if (first_page == MAP_FAILED) return MAP_FAILED;
    return mremap(first_page, getpagesize(), length, MREMAP_MAYMOVE | MREMAP_FIXED, range);
}
