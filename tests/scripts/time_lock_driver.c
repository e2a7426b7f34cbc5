/* A lock driver that times the calls of another one, for tests/fault/libvirt/test_resume_cost.py.
 *
 * Define DRIVER as the path of that library, and LOG as the path of an existing file. Each use of
 * the driver, from create() to destroy(), appends its wall-clock start and duration in nanoseconds.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

struct driver {
    unsigned version, flags;
    void (*init_and_deinit[2])(void);
    int (*create)(void *, unsigned, size_t, void *, unsigned);
    void (*destroy)(void *);
    void (*other_calls[4])(void);
} virLockDriverImpl;

static const struct driver *real;
static int log_fd;
static _Thread_local long long began;

static long long now(void)
{
    struct timespec time;

    clock_gettime(CLOCK_REALTIME, &time); /* the clock of QEMU's events */
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static int create(void *manager, unsigned type, size_t count, void *parameters, unsigned flags)
{
    began = now();
    return real->create(manager, type, count, parameters, flags);
}

static void destroy(void *manager)
{
    real->destroy(manager);
    dprintf(log_fd, "%lld %lld\n", began, now() - began);
}

__attribute__((constructor)) static void load(void)
{
    void *library = dlopen(DRIVER, RTLD_NOW | RTLD_LOCAL);

    log_fd = open(LOG, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (!library || log_fd < 0 || !(real = dlsym(library, "virLockDriverImpl")))
        abort();
    virLockDriverImpl = *real;
    virLockDriverImpl.create = create;
    virLockDriverImpl.destroy = destroy;
}
