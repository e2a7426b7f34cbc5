/* Load a lock driver as libvirt does, and make one call. It prints the state, if there is one.
 *
 *     call_lock_driver DRIVER SETTINGS VERSION CALL UUID PID NAME [STATE]
 *
 * CALL is spawn, acquire, release, detach or inquire. The exit code is 0, or 10 for a failed call.
 * With -DREPORTS and -rdynamic, the program has libvirt's private function for errors.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct parameter {
    int type;
    const char *key;
    union {
        int number;
        double real;
        const char *text;
        unsigned char uuid[16];
    } value;
};
struct manager {
    void *driver, *private_data;
};
struct driver {
    unsigned version, flags;
    int (*init)(unsigned, const char *, unsigned);
    int (*deinit)(void);
    int (*new)(struct manager *, unsigned, size_t, struct parameter *, unsigned);
    void (*free)(struct manager *);
    int (*add)(struct manager *, unsigned, const char *, size_t, struct parameter *, unsigned);
    int (*acquire)(struct manager *, const char *, unsigned, int, int *);
    int (*release)(struct manager *, char **, unsigned);
    int (*inquire)(struct manager *, char **, unsigned);
};

#ifdef REPORTS
void virReportErrorHelper(int from, int code, const char *file, const char *function, size_t line,
                          const char *format, ...)
{
    va_list arguments;

    (void)file, (void)function, (void)line;
    fprintf(stderr, "libvirt error %d from %d: ", code, from);
    va_start(arguments, format);
    vfprintf(stderr, format, arguments);
    va_end(arguments);
}
#endif

/* The driver then looks for status files in XDG_RUNTIME_DIR, even if root runs the tests. */
unsigned geteuid(void)
{
    return 1;
}

int main(int argc, char **argv)
{
    void *library = argc >= 8 ? dlopen(argv[1], RTLD_NOW | RTLD_LOCAL) : NULL;
    struct driver *driver = library ? dlsym(library, "virLockDriverImpl") : NULL;
    struct manager manager = {driver, NULL};
    struct parameter parameters[] = {
        {.type = 7, .key = "uuid"}, {.type = 0, .key = "name"}, {.type = 4, .key = "id"},
        {.type = 4, .key = "pid"},  {.type = 1, .key = "uri"},
    };
    char *state = NULL;
    int result, fd = -1;

    if (!driver)
        return 2;
    for (int i = 0; i < 16; i++)
        sscanf(argv[5] + 2 * i, "%2hhx", &parameters[0].value.uuid[i]);
    parameters[1].value.text = argv[7];
    parameters[3].value.number = atoi(argv[6]);
    if (driver->init((unsigned)atoi(argv[3]), argv[2], 0) < 0 ||
        driver->new(&manager, 0, 5, parameters, 0) < 0 ||
        driver->add(&manager, 0, "/disk", 0, NULL, 0) < 0)
        return 10;
    if (!strcmp(argv[4], "spawn"))
        result = driver->acquire(&manager, NULL, 3, 0, &fd);
    else if (!strcmp(argv[4], "acquire"))
        result = driver->acquire(&manager, argv[8], 0, 0, NULL);
    else if (!strcmp(argv[4], "inquire"))
        result = driver->inquire(&manager, &state, 0);
    else
        result = driver->release(&manager, strcmp(argv[4], "detach") ? &state : NULL, 0);
    fputs(state ? state : "", stdout);
    free(state);
    driver->free(&manager);
    driver->deinit();
    return result < 0 ? 10 : 0;
}
