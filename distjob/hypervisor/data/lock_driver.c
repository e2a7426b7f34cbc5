/* distjob's lock driver for libvirt. It forwards libvirt's calls to "distjob libvirt agent", which
 * decides whether the CPUs of a guest may run. "distjob libvirt setup --lock-driver" installs it:
 *
 *     cc -shared -fPIC -O2 -o distjob.so lock_driver.c -ldl
 *
 * Each call is one connection to a SOCK_SEQPACKET socket. The request is one packet of six fields,
 * each followed by a zero byte: PROTOCOL, the verb, the guest's UUID in hexadecimal, its process
 * id, the state that libvirt has kept, and its name. The reply is "+STATE" or "-REASON". Until
 * then the agent sends "." every second, so that the driver needs no timeout for the store.
 *
 * libvirt calls the driver from many threads. Only init() writes a global variable.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#define PROTOCOL "distjob/1"
#define UNKNOWN_STATE "unknown" /* the state of a guest that was paused without the agent */
#ifndef SILENCE_MS
#define SILENCE_MS 10000 /* how long the agent may be silent or absent, as during its restart */
#endif
#define PAUSE_SILENCE_MS (SILENCE_MS / 10) /* a pause blocks the guest's events in libvirt */
#define RECONNECT_MS 50
#define TEXT_SIZE 2048

/* -- libvirt's interface, version 1.0.0. Its header, src/locking/lock_driver.h, is not installed. */

enum {
    INTERFACE_VERSION = 1000000,
    USES_STATE = 1 << 0,    /* a flag of the driver */
    REGISTER_ONLY = 1 << 0, /* a flag of acquire() */
    FROM_LOCKING = 42,      /* these three are from virterror.h */
    ERR_OPERATION_FAILED = 9,
    ERR_RESOURCE_BUSY = 87,
};

struct parameter {
    int type;
    const char *key;
    union {
        int integer;
        long long wide;
        double real;
        const char *string;
        unsigned char uuid[16];
    } value;
};

struct manager {
    void *driver;
    struct guest *guest; /* libvirt leaves this pointer to the driver */
};

struct driver {
    unsigned version, flags;
    int (*init)(unsigned, const char *, unsigned);
    int (*deinit)(void);
    int (*create)(struct manager *, unsigned, size_t, struct parameter *, unsigned);
    void (*destroy)(struct manager *);
    int (*add_resource)(struct manager *, unsigned, const char *, size_t, struct parameter *,
                        unsigned);
    int (*acquire)(struct manager *, const char *, unsigned, int, int *);
    int (*release)(struct manager *, char **, unsigned);
    int (*inquire)(struct manager *, char **, unsigned);
};

/* -- errors ------------------------------------------------------------------------------------ */

/* A private function of libvirt. Without it, the text goes to the daemon's log only. */
static void (*report_error)(int, int, const char *, const char *, size_t, const char *, ...);

__attribute__((format(printf, 2, 3))) static int fail(int code, const char *format, ...)
{
    char text[TEXT_SIZE];
    va_list arguments;

    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    if (report_error)
        report_error(FROM_LOCKING, code, __FILE__, __func__, __LINE__, "distjob: %s", text);
    else
        fprintf(stderr, "distjob: %s\n", text);
    return -1;
}

/* -- the agent --------------------------------------------------------------------------------- */

struct guest {
    char uuid[33];
    char pid[12];
    char name[];
};

static struct sockaddr_un agent = {.sun_family = AF_UNIX};

/* Send one request, and put the reply into a buffer of TEXT_SIZE. Return 0 or an errno value. */
static int exchange(const struct guest *guest, const char *verb, const char *state, int silence_ms,
                    char *reply)
{
    const char *fields[] = {PROTOCOL, verb, guest->uuid, guest->pid, state, guest->name};
    struct iovec parts[sizeof fields / sizeof *fields];
    struct msghdr request = {.msg_iov = parts, .msg_iovlen = sizeof parts / sizeof *parts};
    struct timeval timeout = {silence_ms / 1000, silence_ms % 1000 * 1000};
    ssize_t size = -1;
    int error, fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);

    if (fd < 0)
        return errno;
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++)
        parts[i] = (struct iovec){(void *)fields[i], strlen(fields[i]) + 1};
    if (setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout) == 0 &&
        setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout) == 0 &&
        TEMP_FAILURE_RETRY(connect(fd, (struct sockaddr *)&agent, sizeof agent)) == 0 &&
        TEMP_FAILURE_RETRY(sendmsg(fd, &request, MSG_NOSIGNAL)) >= 0) {
        do
            size = TEMP_FAILURE_RETRY(recv(fd, reply, TEXT_SIZE - 1, 0));
        while (size == 1 && reply[0] == '.');
    }
    error = size > 0 ? 0 : size == 0 ? ECONNRESET : errno == EAGAIN ? ETIMEDOUT : errno;
    close(fd);
    if (error)
        return error;
    reply[size] = '\0';
    return reply[0] == '+' || reply[0] == '-' ? 0 : EPROTO;
}

static int is_restarting(int error)
{
    return error == ENOENT || error == ECONNREFUSED || error == ECONNRESET || error == EPIPE;
}

/* Like exchange(), but wait for an agent that restarts. Return 0, or -1 after reporting why not. */
static int ask(const struct guest *guest, const char *verb, const char *state, char *reply)
{
    const struct timespec delay = {0, RECONNECT_MS * 1000000L};
    char buffer[128];
    int error = exchange(guest, verb, state, SILENCE_MS, reply);

    for (int waited = 0; is_restarting(error) && waited < SILENCE_MS; waited += RECONNECT_MS) {
        nanosleep(&delay, NULL);
        error = exchange(guest, verb, state, SILENCE_MS, reply);
    }
    if (error) {
#ifdef __GLIBC__
        const char *cause = strerror_r(error, buffer, sizeof buffer);
#else
        const char *cause = strerror_r(error, buffer, sizeof buffer) ? "unknown error" : buffer;
#endif
        return fail(ERR_OPERATION_FAILED,
                    "the agent does not answer at %s (%s); check distjob-libvirt-agent.service",
                    agent.sun_path, cause);
    }
    return reply[0] == '+' ? 0 : fail(ERR_RESOURCE_BUSY, "%s", reply + 1);
}

/* Give libvirt a state, which it frees. */
static int hand_over(const char *text, char **state)
{
    *state = strdup(text);
    return *state ? 0 : fail(ERR_OPERATION_FAILED, "out of memory");
}

/* -- the settings ------------------------------------------------------------------------------ */

static const char *skip_space(const char *text)
{
    return text + strspn(text, " \t\r\n");
}

/* Read one line: nothing, a comment, or socket = "PATH". Return NULL, or what is wrong. */
static const char *read_setting(const char *line)
{
    const char *end;
    size_t length;

    line = skip_space(line);
    if (*line == '\0' || *line == '#')
        return NULL;
    if (strncmp(line, "socket", 6) != 0 || *(line = skip_space(line + 6)) != '=')
        return "the only setting is socket = \"PATH\"";
    line = skip_space(line + 1);
    if ((*line != '"' && *line != '\'') || !(end = strchr(line + 1, *line)))
        return "the path needs quotation marks";
    if (*skip_space(end + 1) != '\0' && *skip_space(end + 1) != '#')
        return "only a comment may follow the path";
    if (line[1] != '/')
        return "the path must be absolute";
    if ((length = (size_t)(end - line - 1)) >= sizeof agent.sun_path)
        return "the path is too long for a socket";
    memcpy(agent.sun_path, line + 1, length);
    agent.sun_path[length] = '\0';
    return NULL;
}

static int read_settings(const char *path)
{
    FILE *file = fopen(path, "re");
    const char *problem = NULL;
    char *line = NULL;
    size_t capacity = 0;
    int number = 0;

    if (!file)
        return fail(ERR_OPERATION_FAILED, "cannot read %s: %s", path, strerror(errno));
    agent.sun_path[0] = '\0';
    while (!problem && getline(&line, &capacity, file) >= 0) {
        int has_bom = ++number == 1 && strncmp(line, "\xef\xbb\xbf", 3) == 0;
        problem = read_setting(has_bom ? line + 3 : line);
    }
    free(line);
    fclose(file);
    if (problem)
        return fail(ERR_OPERATION_FAILED, "%s, line %d: %s", path, number, problem);
    if (agent.sun_path[0] == '\0')
        return fail(ERR_OPERATION_FAILED, "%s needs a line socket = \"PATH\"", path);
    return 0;
}

/* -- libvirt's calls --------------------------------------------------------------------------- */

#define UNUSED __attribute__((unused))

static int init(unsigned version, const char *settings, unsigned flags UNUSED)
{
    void *symbol = dlsym(RTLD_DEFAULT, "virReportErrorHelper");

    memcpy(&report_error, &symbol, sizeof report_error); /* ISO C has no such cast */
    if (version != INTERFACE_VERSION)
        return fail(ERR_OPERATION_FAILED,
                    "libvirt's lock driver interface has the version %u, not %d; upgrade distjob",
                    version, INTERFACE_VERSION);
    return read_settings(settings);
}

static int deinit(void)
{
    return 0;
}

static const struct parameter *find(const struct parameter *all, size_t count, const char *key)
{
    for (size_t i = 0; i < count; i++)
        if (strcmp(all[i].key, key) == 0)
            return &all[i];
    return NULL;
}

static int create(struct manager *manager, unsigned type UNUSED, size_t count,
                  struct parameter *all, unsigned flags UNUSED)
{
    const struct parameter *uuid = find(all, count, "uuid"), *pid = find(all, count, "pid"),
                           *name = find(all, count, "name");
    struct guest *guest;

    if (!uuid || !pid || !name || !name->value.string)
        return fail(ERR_OPERATION_FAILED, "libvirt did not pass the guest's uuid, pid and name");
    if (!(guest = malloc(sizeof *guest + strlen(name->value.string) + 1)))
        return fail(ERR_OPERATION_FAILED, "out of memory");
    for (size_t i = 0; i < sizeof uuid->value.uuid; i++)
        snprintf(guest->uuid + 2 * i, 3, "%02x", uuid->value.uuid[i]);
    snprintf(guest->pid, sizeof guest->pid, "%d", pid->value.integer);
    strcpy(guest->name, name->value.string);
    manager->guest = guest;
    return 0;
}

static void destroy(struct manager *manager)
{
    free(manager->guest);
    manager->guest = NULL;
}

/* distjob locks the guest, not its disks. */
static int add_resource(struct manager *manager UNUSED, unsigned type UNUSED,
                        const char *name UNUSED, size_t count UNUSED, struct parameter *all UNUSED,
                        unsigned flags UNUSED)
{
    return 0;
}

/* libvirt calls this before a resume, and before it attaches a disk. */
static int acquire(struct manager *manager, const char *state, unsigned flags, int action UNUSED,
                   int *fd UNUSED)
{
    char reply[TEXT_SIZE];

    if (flags & REGISTER_ONLY) /* a process is about to start, with its CPUs stopped */
        return 0;
    return ask(manager->guest, "resume", state ? state : "", reply);
}

/* libvirt calls this after a pause, and without `state` after it has detached a disk.
 * A pause always gets a state, because the state tells the next resume from an attachment. */
static int release(struct manager *manager, char **state, unsigned flags UNUSED)
{
    char reply[TEXT_SIZE];

    if (!state)
        return 0;
    if (exchange(manager->guest, "pause", "", PAUSE_SILENCE_MS, reply) != 0 || reply[0] != '+' ||
        reply[1] == '\0')
        return hand_over(UNKNOWN_STATE, state);
    return hand_over(reply + 1, state);
}

/* libvirt calls this when it begins to migrate a guest that is not paused. */
static int inquire(struct manager *manager, char **state, unsigned flags UNUSED)
{
    char reply[TEXT_SIZE];

    *state = NULL;
    if (atoi(manager->guest->pid) <= 0) /* an offline migration of a stopped guest */
        return 0;
    return ask(manager->guest, "migrate", "", reply) == 0 ? hand_over(reply + 1, state) : -1;
}

struct driver virLockDriverImpl = {
    .version = INTERFACE_VERSION,
    .flags = USES_STATE,
    .init = init,
    .deinit = deinit,
    .create = create,
    .destroy = destroy,
    .add_resource = add_resource,
    .acquire = acquire,
    .release = release,
    .inquire = inquire,
};
