/*
 * Preloaded into nodes to count their allocations and the bytes that glibc copies for them. All nodes add to the same three
 * counters in the file COUNTERS. Their order matches `COLUMNS` in memory.rs.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>
#include <unistd.h>

enum { ALLOCATIONS, ALLOCATED_BYTES, COPIED_BYTES, COUNT };

/* Call glibc's allocator by its internal names, because dlsym itself allocates. */
void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t), *__libc_memalign(size_t, size_t);

static uint64_t *counters;

__attribute__((constructor)) static void map_counters(void) {
    int file = open(COUNTERS, O_RDWR);
    void *mapped = mmap(NULL, COUNT * sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    counters = mapped == MAP_FAILED ? NULL : mapped;
    close(file);
}

static void add(int counter, size_t amount) {
    if (counters) __atomic_fetch_add(&counters[counter], amount, __ATOMIC_RELAXED);
}

static void *allocated(void *memory, size_t bytes) {
    add(ALLOCATIONS, 1);
    add(ALLOCATED_BYTES, bytes);
    return memory;
}

void *malloc(size_t bytes) { return allocated(__libc_malloc(bytes), bytes); }
void *calloc(size_t count, size_t each) { return allocated(__libc_calloc(count, each), count * each); }
void *realloc(void *memory, size_t bytes) { return allocated(__libc_realloc(memory, bytes), bytes); }

int posix_memalign(void **memory, size_t alignment, size_t bytes) {
    *memory = allocated(__libc_memalign(alignment, bytes), bytes);
    return *memory ? 0 : ENOMEM;
}

void *memmove(void *to, const void *from, size_t bytes) {
    static void *(*move)(void *, const void *, size_t);
    if (!move) move = dlsym(RTLD_NEXT, "memmove");
    add(COPIED_BYTES, bytes);
    return move(to, from, bytes);
}

void *memcpy(void *to, const void *from, size_t bytes) { return memmove(to, from, bytes); }
