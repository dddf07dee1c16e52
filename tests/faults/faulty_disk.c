/* An LD_PRELOAD library that injects disk faults into one process, for tests only. System calls on files under a root
   directory fail as specified in a control file. preload.py compiles the library and writes the control file.

     FAULTY_DISK_ROOT     the root directory; other files are never affected
     FAULTY_DISK_CONTROL  the control file; it is mapped shared, so a change takes effect with the next call

   A rule has a set of operations, a substring of the path, the number of matching calls to let through (skip), the
   number of calls to affect (times; -1: all), and an action. After an optional delay, the action fails the call with an
   errno, writes half of the data and fails the next call, or kills the process with SIGKILL before, during or after the
   call.

   The library also records the synced length of each file by inode, so that a power failure can be simulated after the
   process is killed: no byte beyond that length is guaranteed to be durable. The model is that of ext4 and XFS: fsync
   of a file also makes its name durable, and appended bytes reach the disk in order. Overwrites are tracked separately:
   until the next sync, the old bytes are kept next to the control file in CONTROL.INODE.undo, as a sequence of (u64
   offset, u64 size, data). The high-water mark file is exempt: it is never synced, and preload.py handles it.

   Not intercepted: writes by stdio inside libc (LevelDB's informational LOG) and stores to mapped files (LevelDB makes
   none). An unreadable sector in a mapped file raises SIGBUS, which is simulated by mapping an empty file instead.
   OP_MAP makes mmap itself fail. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* --- control file; the layout must match preload.py */

enum {
    OP_WRITE = 1,
    OP_SYNC = 2,
    OP_RENAME = 4,
    OP_OPEN = 8,
    OP_READ = 16,
    OP_UNLINK = 32,
    OP_DESCRIPTOR = 64,
    OP_CREATE = 128,
    OP_RESIZE = 256,
    OP_MAP = 512,
};
enum { ACT_FAIL = 1, ACT_PARTIAL = 2, ACT_KILL_BEFORE = 3, ACT_KILL_AFTER = 4, ACT_KILL_PARTIAL = 5 };
enum { RULES = 16, FILES = 8192, MATCH_BYTES = 64 };

struct rule {
    _Atomic uint32_t active;
    uint32_t operations;
    uint32_t action; /* 0: delay only */
    int32_t error;
    uint32_t delay_us;
    uint32_t reserved;
    int64_t skip;
    int64_t times;
    _Atomic int64_t seen;
    _Atomic int64_t hits;
    char match[MATCH_BYTES];
};

struct sync_record {
    _Atomic uint64_t inode; /* 0: unused */
    _Atomic uint64_t length;
};

struct control {
    char magic[8];
    struct rule rules[RULES];
    struct sync_record files[FILES];
};

static struct control *control;
static char root[PATH_MAX], control_path[PATH_MAX - 64];
static size_t root_bytes;

/* Reads the environment and maps the control file. Also called explicitly by a forked process, which gets its
   environment after the library is loaded. */
__attribute__((constructor)) void begin_faults(void) {
    const char *directory = getenv("FAULTY_DISK_ROOT"), *path = getenv("FAULTY_DISK_CONTROL");
    if (directory == NULL || path == NULL || strlen(directory) >= sizeof root || strlen(path) >= sizeof control_path)
        return;
    int fd = (int)openat(AT_FDCWD, path, O_RDWR | O_CLOEXEC);
    struct stat st;
    if (fd < 0 || fstat(fd, &st) != 0 || (size_t)st.st_size < sizeof *control) {
        fprintf(stderr, "faulty disk: cannot use the control file %s\n", path);
        _exit(70);
    }
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED || memcmp(((struct control *)mapped)->magic, "FAULTY01", 8) != 0) {
        fprintf(stderr, "faulty disk: %s is not a control file\n", path);
        _exit(70);
    }
    close(fd);
    strcpy(root, directory);
    strcpy(control_path, path);
    root_bytes = strlen(root);
    control = mapped; /* set last, because it enables fault injection */
}

/* Declares `real` as the next definition of a function in the symbol lookup order. It is resolved only once. */
#define REAL(name)                                                                                                     \
    static __typeof__(&name) real;                                                                                     \
    if (real == NULL) real = (__typeof__(&name))dlsym(RTLD_NEXT, #name)

/* --- path and rule matching */

/* Returns `path` relative to the root directory, or NULL if it is outside. */
static const char *relative_to_root(const char *path) {
    if (control == NULL || path == NULL || strncmp(path, root, root_bytes) != 0) return NULL;
    if (path[root_bytes] == 0) return ""; /* the root itself */
    return path[root_bytes] == '/' ? path + root_bytes + 1 : NULL;
}

static const char *fd_path(int fd, char *buffer, size_t size) {
    char link[40];
    if (control == NULL || fd < 3) return NULL;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, buffer, size - 1);
    if (length <= 0) return NULL;
    buffer[length] = 0;
    return relative_to_root(buffer);
}

/* Like `relative_to_root`, for a path that may be relative to an open directory. */
static const char *relative_to_root_at(int dirfd, const char *path, char *buffer, size_t size) {
    char link[40], directory[PATH_MAX];
    if (control == NULL || path == NULL || path[0] == '/' || dirfd == AT_FDCWD) return relative_to_root(path);
    snprintf(link, sizeof link, "/proc/self/fd/%d", dirfd);
    ssize_t length = readlink(link, directory, sizeof directory - 1);
    if (length <= 0) return NULL;
    directory[length] = 0;
    if (relative_to_root(directory) == NULL || (size_t)snprintf(buffer, size, "%s/%s", directory, path) >= size)
        return NULL;
    return relative_to_root(buffer);
}

static int has_rule_for(uint32_t operation) {
    if (control == NULL) return 0;
    for (int i = 0; i < RULES; i++)
        if (atomic_load(&control->rules[i].active) && (control->rules[i].operations & operation)) return 1;
    return 0;
}

/* Applies the delays of the rules that match this call. Returns the first one that has an action, or NULL. */
static struct rule *match_rule(uint32_t operation, const char *path) {
    if (path == NULL) return NULL;
    for (int i = 0; i < RULES; i++) {
        struct rule *rule = &control->rules[i];
        if (!atomic_load(&rule->active) || !(rule->operations & operation) || strstr(path, rule->match) == NULL)
            continue;
        int64_t seen = atomic_fetch_add(&rule->seen, 1);
        if (seen < rule->skip || (rule->times >= 0 && seen >= rule->skip + rule->times)) continue;
        atomic_fetch_add(&rule->hits, 1);
        /* Sleep in short steps, so that clearing the rule ends a hang. */
        for (uint32_t remaining_us = rule->delay_us; remaining_us > 0 && atomic_load(&rule->active);) {
            uint32_t step_us = remaining_us < 50000 ? remaining_us : 50000;
            struct timespec wait = {0, step_us * 1000L};
            while (nanosleep(&wait, &wait) != 0 && errno == EINTR) continue;
            remaining_us -= step_us;
        }
        if (rule->action == 0) continue;
        if (rule->action == ACT_KILL_BEFORE) kill(getpid(), SIGKILL);
        return rule;
    }
    return NULL;
}

/* Returns whether the rule makes the call fail. If so, sets errno. */
static int inject_error(const struct rule *rule) {
    if (rule == NULL || (rule->action != ACT_FAIL && rule->action != ACT_PARTIAL)) return 0;
    errno = rule->error;
    return 1;
}

static void maybe_kill_after(const struct rule *rule) {
    if (rule != NULL && (rule->action == ACT_KILL_AFTER || rule->action == ACT_KILL_PARTIAL)) kill(getpid(), SIGKILL);
}

/* --- synced length of each file */

static struct sync_record *find_sync_record(uint64_t inode, int create) {
    for (uint64_t i = 0; i < FILES; i++) {
        struct sync_record *file = &control->files[(inode + i) % FILES];
        uint64_t found = atomic_load(&file->inode);
        if (found == inode) return file;
        if (found == 0) {
            if (!create) return NULL;
            if (atomic_compare_exchange_strong(&file->inode, &found, inode) || found == inode) return file;
        }
    }
    fprintf(stderr, "faulty disk: more than %d files\n", FILES);
    _exit(70);
}

static void set_synced(uint64_t inode, uint64_t length) { atomic_store(&find_sync_record(inode, 1)->length, length); }

static void clamp_synced(uint64_t inode, uint64_t length) {
    struct sync_record *file = find_sync_record(inode, 0);
    if (file != NULL && atomic_load(&file->length) > length) atomic_store(&file->length, length);
}

static void track_open(int fd, int flags, int existed) {
    struct stat st;
    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode)) return;
    if (!existed) set_synced(st.st_ino, 0); /* the inode may have belonged to a deleted file */
    else if (flags & O_TRUNC) clamp_synced(st.st_ino, 0);
}

/* --- undo log of overwritten bytes; uses raw system calls, which this library does not intercept */

static void undo_path(char *path, size_t size, uint64_t inode) {
    snprintf(path, size, "%s.%llu.undo", control_path, (unsigned long long)inode);
}

static void save_undo(int fd, const char *path, size_t size, off64_t offset) {
    struct stat st;
    size_t length = path == NULL ? 0 : strlen(path);
    if (length == 0 || (length >= 4 && strcmp(path + length - 4, "mark") == 0)) return;
    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode) || offset >= st.st_size) return;
    if ((off64_t)size > st.st_size - offset) size = (size_t)(st.st_size - offset);
    uint64_t *record = malloc(size + 16);
    char undo[PATH_MAX];
    undo_path(undo, sizeof undo, st.st_ino);
    char fd_link[64]; /* reopened, because `fd` may be write-only */
    snprintf(fd_link, sizeof fd_link, "/proc/self/fd/%d", fd);
    int source_fd = (int)syscall(SYS_openat, AT_FDCWD, fd_link, O_RDONLY | O_CLOEXEC, 0);
    int undo_fd = (int)syscall(SYS_openat, AT_FDCWD, undo, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    record[0] = (uint64_t)offset;
    record[1] = size;
    if (source_fd < 0 || undo_fd < 0 || syscall(SYS_pread64, source_fd, record + 2, size, offset) != (long)size ||
        syscall(SYS_write, undo_fd, record, size + 16) != (long)(size + 16)) {
        fprintf(stderr, "faulty disk: cannot save overwritten data in the undo log\n");
        _exit(70);
    }
    syscall(SYS_close, source_fd);
    syscall(SYS_close, undo_fd);
    free(record);
}

static void discard_undo(uint64_t inode) {
    char undo[PATH_MAX];
    undo_path(undo, sizeof undo, inode);
    syscall(SYS_unlinkat, AT_FDCWD, undo, 0);
}

/* --- intercepted functions */

/* Returns how many bytes of a write to let through under this rule. After a partial write the next call fails, as on a
   full disk. */
static size_t allowed_write_size(struct rule *rule, size_t size) {
    if (rule == NULL) return size;
    if (rule->action == ACT_KILL_PARTIAL) return size > 1 ? size / 2 : 1;
    if (rule->action == ACT_PARTIAL && size > 1) {
        rule->action = ACT_FAIL;
        return size / 2;
    }
    return inject_error(rule) ? 0 : size;
}

ssize_t write(int fd, const void *data, size_t size) {
    REAL(write);
    if (size == 0 || !has_rule_for(OP_WRITE)) return real(fd, data, size);
    char buffer[PATH_MAX];
    struct rule *rule = match_rule(OP_WRITE, fd_path(fd, buffer, sizeof buffer));
    size_t allowed = allowed_write_size(rule, size);
    if (allowed == 0) return -1;
    ssize_t result = real(fd, data, allowed);
    maybe_kill_after(rule);
    return result;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    if (size == 0 || control == NULL) return real(fd, data, size, offset);
    char buffer[PATH_MAX];
    const char *path = fd_path(fd, buffer, sizeof buffer);
    save_undo(fd, path, size, offset);
    struct rule *rule = match_rule(OP_WRITE, path);
    size_t allowed = allowed_write_size(rule, size);
    if (allowed == 0) return -1;
    ssize_t result = real(fd, data, allowed, offset);
    maybe_kill_after(rule);
    return result;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) { return pwrite64(fd, data, size, offset); }

ssize_t writev(int fd, const struct iovec *iov, int count) {
    REAL(writev);
    if (!has_rule_for(OP_WRITE)) return real(fd, iov, count);
    char buffer[PATH_MAX];
    struct rule *rule = match_rule(OP_WRITE, fd_path(fd, buffer, sizeof buffer));
    if (inject_error(rule)) return -1;
    ssize_t result = real(fd, iov, count);
    maybe_kill_after(rule);
    return result;
}

/* Implements fsync and fdatasync: on success, everything written before the call is durable. */
static int sync_and_record(int fd, int (*real)(int)) {
    char buffer[PATH_MAX];
    const char *path = fd_path(fd, buffer, sizeof buffer);
    if (path == NULL) return real(fd);
    struct rule *rule = match_rule(OP_SYNC, path);
    if (inject_error(rule)) return -1;
    struct stat st;
    int is_regular = fstat(fd, &st) == 0 && S_ISREG(st.st_mode);
    int result = real(fd);
    if (result == 0 && is_regular) {
        set_synced(st.st_ino, (uint64_t)st.st_size);
        discard_undo(st.st_ino);
    }
    maybe_kill_after(rule);
    return result;
}

int fsync(int fd) {
    REAL(fsync);
    return control == NULL ? real(fd) : sync_and_record(fd, real);
}

int fdatasync(int fd) {
    REAL(fdatasync);
    return control == NULL ? real(fd) : sync_and_record(fd, real);
}

int sync_file_range(int fd, off64_t offset, off64_t length, unsigned flags) {
    REAL(sync_file_range);
    char buffer[PATH_MAX];
    if (has_rule_for(OP_SYNC) && inject_error(match_rule(OP_SYNC, fd_path(fd, buffer, sizeof buffer)))) return -1;
    return real(fd, offset, length, flags); /* guarantees no durability, so nothing is recorded */
}

/* Intercepts a call that is matched by its path alone. */
#define INTERCEPT_PATH_CALL(operation, path, call)                                                                     \
    do {                                                                                                               \
        struct rule *rule = match_rule(operation, path);                                                               \
        if (inject_error(rule)) return -1;                                                                             \
        int result = call;                                                                                             \
        maybe_kill_after(rule);                                                                                        \
        return result;                                                                                                 \
    } while (0)

int rename(const char *from, const char *to) {
    REAL(rename);
    INTERCEPT_PATH_CALL(OP_RENAME, relative_to_root(to), real(from, to));
}

int renameat(int from_dirfd, const char *from, int to_dirfd, const char *to) {
    REAL(renameat);
    char buffer[PATH_MAX];
    INTERCEPT_PATH_CALL(OP_RENAME, relative_to_root_at(to_dirfd, to, buffer, sizeof buffer),
                        real(from_dirfd, from, to_dirfd, to));
}

int unlink(const char *path) {
    REAL(unlink);
    INTERCEPT_PATH_CALL(OP_UNLINK, relative_to_root(path), real(path));
}

int unlinkat(int dirfd, const char *path, int flags) {
    REAL(unlinkat);
    char buffer[PATH_MAX];
    INTERCEPT_PATH_CALL(OP_UNLINK, relative_to_root_at(dirfd, path, buffer, sizeof buffer), real(dirfd, path, flags));
}

int rmdir(const char *path) {
    REAL(rmdir);
    INTERCEPT_PATH_CALL(OP_UNLINK, relative_to_root(path), real(path));
}

int mkdir(const char *path, mode_t mode) {
    REAL(mkdir);
    INTERCEPT_PATH_CALL(OP_CREATE, relative_to_root(path), real(path, mode));
}

int link(const char *from, const char *to) {
    REAL(link);
    INTERCEPT_PATH_CALL(OP_CREATE, relative_to_root(to), real(from, to));
}

/* OP_RESIZE covers allocation and truncation. posix_fallocate returns its error number instead of -1. */
int posix_fallocate64(int fd, off64_t offset, off64_t length) {
    REAL(posix_fallocate64);
    char buffer[PATH_MAX];
    struct rule *rule = has_rule_for(OP_RESIZE) ? match_rule(OP_RESIZE, fd_path(fd, buffer, sizeof buffer)) : NULL;
    if (inject_error(rule)) return errno;
    int result = real(fd, offset, length);
    maybe_kill_after(rule);
    return result;
}

int posix_fallocate(int fd, off_t offset, off_t length) { return posix_fallocate64(fd, offset, length); }

int ftruncate64(int fd, off64_t length) {
    REAL(ftruncate64);
    char buffer[PATH_MAX];
    struct stat st;
    struct rule *rule = has_rule_for(OP_RESIZE) ? match_rule(OP_RESIZE, fd_path(fd, buffer, sizeof buffer)) : NULL;
    if (inject_error(rule)) return -1;
    if (control != NULL && fstat(fd, &st) == 0) clamp_synced(st.st_ino, (uint64_t)length);
    int result = real(fd, length);
    maybe_kill_after(rule);
    return result;
}

int ftruncate(int fd, off_t length) { return ftruncate64(fd, length); }

static int open_file(int dirfd, const char *path, int flags, mode_t mode) {
    REAL(openat64);
    char buffer[PATH_MAX];
    const char *relative = relative_to_root_at(dirfd, path, buffer, sizeof buffer);
    if (relative == NULL) return real(dirfd, path, flags, mode);
    uint32_t operation = (flags & O_ACCMODE) == O_RDONLY ? OP_READ : OP_OPEN;
    struct rule *rule = match_rule(operation | OP_DESCRIPTOR, relative);
    if (inject_error(rule)) return -1;
    struct stat st;
    int existed = fstatat(dirfd, path, &st, 0) == 0;
    int result = real(dirfd, path, flags, mode);
    if (result >= 0 && (flags & O_ACCMODE) != O_RDONLY) track_open(result, flags, existed);
    maybe_kill_after(rule);
    return result;
}

#define MODE_ARGUMENT()                                                                                                \
    mode_t mode = 0;                                                                                                   \
    if (flags & (O_CREAT | __O_TMPFILE)) {                                                                             \
        va_list arguments;                                                                                             \
        va_start(arguments, flags);                                                                                    \
        mode = (mode_t)va_arg(arguments, int);                                                                         \
        va_end(arguments);                                                                                             \
    }

int open(const char *path, int flags, ...) {
    MODE_ARGUMENT();
    return open_file(AT_FDCWD, path, flags, mode);
}

int open64(const char *path, int flags, ...) {
    MODE_ARGUMENT();
    return open_file(AT_FDCWD, path, flags, mode);
}

int openat(int dirfd, const char *path, int flags, ...) {
    MODE_ARGUMENT();
    return open_file(dirfd, path, flags, mode);
}

int openat64(int dirfd, const char *path, int flags, ...) {
    MODE_ARGUMENT();
    return open_file(dirfd, path, flags, mode);
}

/* Only LevelDB's informational LOG is opened with fopen. */
FILE *fopen64(const char *path, const char *mode) {
    REAL(fopen64);
    return inject_error(match_rule((strchr(mode, 'r') ? OP_READ : OP_OPEN) | OP_DESCRIPTOR, relative_to_root(path)))
               ? NULL
               : real(path, mode);
}

FILE *fopen(const char *path, const char *mode) { return fopen64(path, mode); }

DIR *opendir(const char *path) {
    REAL(opendir);
    return inject_error(match_rule(OP_READ | OP_DESCRIPTOR, relative_to_root(path))) ? NULL : real(path);
}

ssize_t read(int fd, void *data, size_t size) {
    REAL(read);
    char buffer[PATH_MAX];
    if (has_rule_for(OP_READ) && inject_error(match_rule(OP_READ, fd_path(fd, buffer, sizeof buffer)))) return -1;
    return real(fd, data, size);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t offset) {
    REAL(pread64);
    char buffer[PATH_MAX];
    if (has_rule_for(OP_READ) && inject_error(match_rule(OP_READ, fd_path(fd, buffer, sizeof buffer)))) return -1;
    return real(fd, data, size, offset);
}

ssize_t pread(int fd, void *data, size_t size, off_t offset) { return pread64(fd, data, size, offset); }

void *mmap64(void *address, size_t size, int protection, int flags, int fd, off64_t offset) {
    REAL(mmap64);
    char buffer[PATH_MAX];
    if (fd < 0 || !has_rule_for(OP_READ | OP_MAP)) return real(address, size, protection, flags, fd, offset);
    struct rule *rule = match_rule(OP_READ | OP_MAP, fd_path(fd, buffer, sizeof buffer));
    if (!inject_error(rule)) return real(address, size, protection, flags, fd, offset);
    if (rule->operations & OP_MAP) return MAP_FAILED;
    int empty = memfd_create("bad sectors", MFD_CLOEXEC);
    void *mapped = real(address, size, protection, flags, empty, 0);
    close(empty);
    return mapped;
}

void *mmap(void *address, size_t size, int protection, int flags, int fd, off_t offset) {
    return mmap64(address, size, protection, flags, fd, offset);
}
