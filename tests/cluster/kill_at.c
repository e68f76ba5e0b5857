/* Preloaded into a node. A process that starts while KILL_AFTER_FILE exists is killed before rename or unlink number KILL_AT. */
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static int is_armed;
static _Atomic int steps;

__attribute__((constructor)) static void arm(void) { is_armed = access(getenv("KILL_AFTER_FILE"), F_OK) == 0; }

static void step(void) {
    if (is_armed && ++steps == atoi(getenv("KILL_AT"))) raise(SIGKILL);
}

int rename(const char *from, const char *to) {
    step();
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int unlink(const char *path) {
    step();
    return unlinkat(AT_FDCWD, path, 0);
}
