/* Preloaded into a node by the tests of slow nodes. Files, named in the environment, switch its faults on. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_on(const char *variable) { return getenv(variable) && access(getenv(variable), F_OK) == 0; }

/* While the file SLOW_DISK exists, each sync takes SYNC_MS longer. */
int fdatasync(int fd) {
    if (is_on("SLOW_DISK")) usleep(1000 * atoi(getenv("SYNC_MS")));
    return syscall(SYS_fdatasync, fd);
}

/* While the file BUSY_WORKERS exists, the threads that serve clients make no progress. */
int epoll_wait(int fd, struct epoll_event *events, int count, int timeout) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    while (strcmp(thread, "leveret") == 0 && is_on("BUSY_WORKERS")) usleep(10000);
    /* While the file LATE_WORKERS exists, they run only every 400 ms. */
    if (strcmp(thread, "leveret") == 0 && is_on("LATE_WORKERS")) usleep(400000);
    return epoll_pwait(fd, events, count, timeout, NULL);
}
