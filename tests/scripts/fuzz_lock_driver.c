/* Call the lock driver with mutations of the files and states that it reads. Build with sanitizers.
 *
 *     fuzz_lock_driver FOLDER ROUNDS STATUS...
 *
 * In each STATUS, "PID" and the next 8 bytes become this process's id and a quotation mark. Unless
 * an agent listens at FOLDER/agent, a resume must have a reason in the input. The program prints
 * how many resumes were allowed.
 */
#define SILENCE_MS 0
#include "lock_driver.c"

#include <assert.h>

#define PICK(array) (array[below(sizeof array / sizeof *array)])

struct text {
    size_t size;
    char bytes[8192];
};

static const char *const WORDS[] = {
    "",     "new",   "run",          "ask",    "unknown", "pause.1", "offer.1", "source.1700",
    "\n",   "'",     "\"",           "%s%n",   "<job",    "<job ",   "<domain ", " async='",
    "\xff", "\r\n#", "\xef\xbb\xbf", "source."};

static size_t below(size_t limit)
{
    return (size_t)random() % limit;
}

static struct text mutated(const char *seed)
{
    struct text text = {strlen(seed), ""};

    strcpy(text.bytes, seed);
    for (size_t count = below(2) * below(6); count > 0; count--) {
        size_t at = below(text.size + 1), rest = text.size - at;
        size_t removed = below(8) ? below((rest < 4 ? rest : 4) + 1) : below(rest + 1);
        char added[600];
        size_t length = strlen(strcpy(added, PICK(WORDS)));

        if (below(2))
            memset(added, below(2) ? '7' : (int)below(256), length = below(below(4) ? 3 : 600));
        memmove(text.bytes + at + length, text.bytes + at + removed, rest - removed + 1);
        memcpy(text.bytes + at, added, length);
        text.size += length - removed;
    }
    return text;
}

static void save(const char *path, const struct text *text)
{
    FILE *file = (unlink(path), fopen(path, "w"));

    assert(file && fwrite(text->bytes, 1, text->size, file) == text->size && fclose(file) == 0);
}

static bool has(const struct text *text, const char *part)
{
    return memmem(text->bytes, text->size, part, strlen(part));
}

static void ignore_error(int from UNUSED, int code UNUSED, const char *file UNUSED,
                         const char *function UNUSED, size_t line UNUSED, const char *format UNUSED,
                         ...)
{
}

int main(int argc, char **argv)
{
    struct parameter parameters[] = {{.key = "uuid"},
                                     {.key = "name", .value.string = "web"},
                                     {.key = "pid", .value.integer = getpid()}};
    struct manager manager;
    char pid[16];
    int allowed = 0;

    assert(chdir(argv[1]) == 0 && create(&manager, 0, 3, parameters, 0) == 0);
    sprintf(pid, "%d'", getpid());
    for (int i = 3; i < argc; i++)
        memcpy(memset(strstr(argv[i], "PID"), ' ', 11), pid, strlen(pid));
    strcpy(status_folder, ".");
    report_error = ignore_error;
    for (int round = atoi(argv[2]); round > 0; round--) {
        struct text settings = mutated("# a comment\nsocket = \"/run/agent\"\n");
        struct text status = mutated(argv[3 + below((size_t)argc - 3)]);
        struct text marker = mutated(WORDS[below(8)]), state = mutated(WORDS[below(7)]);
        char *paused = NULL, *offer = NULL;

        save("settings", &settings);
        read_settings("settings");
        strcpy(agent.sun_path, "agent");
        save("web.xml", &status);
        save(read_marker(manager.guest).path, &marker);
        if (acquire(&manager, *state.bytes ? state.bytes : NULL, 0, 0, NULL) == 0) {
            bool by_marker = strcmp(marker.bytes, *state.bytes ? state.bytes : "run") == 0;
            bool by_status = has(&status, "state='running'") || has(&status, "'finish3'") ||
                             (has(&status, "'perform3'") && has(&marker, "source.")) ||
                             (has(&status, "<lockstate>") && !*state.bytes);

            assert(by_marker || (by_status && has(&status, "<domain ")) || !access("agent", F_OK));
            allowed++;
        }
        assert(release(&manager, &paused, 0) == 0 && *paused && !strpbrk(paused, "<>&"));
        inquire(&manager, &offer, 0);
        acquire(&manager, NULL, REGISTER_ONLY, 0, NULL);
        free(paused);
        free(offer);
    }
    destroy(&manager);
    printf("%d\n", allowed);
    return 0;
}
