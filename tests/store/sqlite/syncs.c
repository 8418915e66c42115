/* Preload this library to count a process's syncs, and to see what they have put on disk.
 *
 * If SYNCED_FOLDER is set, each sync also copies its file into that folder.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

_Atomic int sync_count;

static void copy_into(const char *folder, int source) {
    char link[64], path[PATH_MAX] = {0}, copy_path[PATH_MAX], buffer[1 << 16];
    snprintf(link, sizeof link, "/proc/self/fd/%d", source);
    if (readlink(link, path, sizeof path - 1) < 0) abort();
    snprintf(copy_path, sizeof copy_path, "%s%s", folder, strrchr(path, '/'));

    unlink(copy_path); /* Writing in place would also change the hard links to the last copy. */
    int copy = open(copy_path, O_WRONLY | O_CREAT, 0600);
    if (copy < 0) abort();

    /* Closing a second descriptor for the file would release SQLite's locks, so use SQLite's. */
    ssize_t size;
    for (off_t offset = 0; (size = pread(source, buffer, sizeof buffer, offset)); offset += size) {
        if (size < 0 || write(copy, buffer, size) != size) abort();
    }
    close(copy);
}

static int observe(const char *function_name, int descriptor) {
    const char *folder = getenv("SYNCED_FOLDER");
    struct stat status;
    sync_count++;
    if (folder && fstat(descriptor, &status) == 0 && S_ISREG(status.st_mode)) {
        copy_into(folder, descriptor);
    }
    int (*real_sync)(int) = dlsym(RTLD_NEXT, function_name);
    return real_sync(descriptor);
}

int fsync(int descriptor) { return observe("fsync", descriptor); }

int fdatasync(int descriptor) { return observe("fdatasync", descriptor); }
