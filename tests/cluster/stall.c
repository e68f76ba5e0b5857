/* Preloaded into a node by the watchdog's tests. A stall lasts while its file exists in the folder STALLS. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* Makes the file non-empty, which shows the test that a thread has reached the stall. */
static int is_on(const char *name) {
    char path[4096];
    struct stat file;
    snprintf(path, sizeof path, "%s/%s", getenv("STALLS"), name);
    return stat(path, &file) == 0 && (file.st_size > 0 || truncate(path, 1) == 0);
}

int fdatasync(int fd) {
    while (is_on("sync")) usleep(200000);
    return syscall(SYS_fdatasync, fd);
}

int epoll_wait(int fd, struct epoll_event *events, int count, int timeout) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    if (strcmp(thread, "leveret") == 0) {
        while (is_on("sleep")) usleep(500000);
        while (is_on("spin")) {}
        /* The parent of a vfork waits in state D, as a thread does in a page fault. */
        while (is_on("page-fault")) {
            if (vfork() == 0) {
                usleep(500000);
                _exit(0);
            }
            wait(NULL);
        }
    }
    return epoll_pwait(fd, events, count, timeout, NULL);
}
