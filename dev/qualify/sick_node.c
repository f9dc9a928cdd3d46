/* A library for LD_PRELOAD that makes a node's flushes hang, shifts its time of day, and measures its heap.
 *
 * It maps the file that SICK_NODE names, so another process can change the faults at any time. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* This is shared with Sickness in machines.py. */
static volatile struct {
    int64_t is_disk_hanging;
    int64_t clock_shift_s;
    /* Zero requests a measurement when the process next reads a clock. */
    int64_t heap_bytes;
} *shared;

static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void map_shared(void) {
    const char *path = getenv("SICK_NODE");
    int file = path ? open(path, O_RDWR) : -1;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) abort();
    close(file);
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
}

static int flush(long call, int file) {
    while (shared->is_disk_hanging) usleep(10000);
    return (int)syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }
int fdatasync(int file) { return flush(SYS_fdatasync, file); }
int syncfs(int file) { return flush(SYS_syncfs, file); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (shared->heap_bytes == 0) {
        struct mallinfo2 heap = mallinfo2();
        shared->heap_bytes = (int64_t)(heap.uordblks + heap.hblkhd);
    }

    int status = real_clock_gettime(clock, time);
    if (status == 0 && clock == CLOCK_REALTIME) time->tv_sec += shared->clock_shift_s;
    return status;
}
