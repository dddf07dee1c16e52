/* LevelDB's C API, resolved from the library that plyvel has loaded, and helpers shared by the types that read from a
   database. */
#ifndef ROCINANTE_LEVELDB_STORE_H
#define ROCINANTE_LEVELDB_STORE_H

#include "glue.h"

/* The subset of leveldb/c.h that is used, as (return type, name, parameters). */
#define LEVELDB_FUNCTIONS(CALL)                                                                                        \
    CALL(void *, options_create, (void))                                                                               \
    CALL(void, options_destroy, (void *))                                                                              \
    CALL(void, options_set_create_if_missing, (void *, unsigned char))                                                 \
    CALL(void, options_set_error_if_exists, (void *, unsigned char))                                                   \
    CALL(void, options_set_paranoid_checks, (void *, unsigned char))                                                   \
    CALL(void, options_set_write_buffer_size, (void *, size_t))                                                        \
    CALL(void, options_set_max_file_size, (void *, size_t))                                                            \
    CALL(void, options_set_max_open_files, (void *, int))                                                              \
    CALL(void, options_set_cache, (void *, void *))                                                                    \
    CALL(void, options_set_filter_policy, (void *, void *))                                                            \
    CALL(void *, cache_create_lru, (size_t))                                                                           \
    CALL(void, cache_destroy, (void *))                                                                                \
    CALL(void *, filterpolicy_create_bloom, (int))                                                                     \
    CALL(void, filterpolicy_destroy, (void *))                                                                         \
    CALL(void *, open, (const void *, const char *, char **))                                                          \
    CALL(void, close, (void *))                                                                                        \
    CALL(void *, readoptions_create, (void))                                                                           \
    CALL(void, readoptions_destroy, (void *))                                                                          \
    CALL(void, readoptions_set_verify_checksums, (void *, unsigned char))                                              \
    CALL(void *, writeoptions_create, (void))                                                                          \
    CALL(void, writeoptions_destroy, (void *))                                                                         \
    CALL(void, writeoptions_set_sync, (void *, unsigned char))                                                         \
    CALL(void *, writebatch_create, (void))                                                                            \
    CALL(void, writebatch_destroy, (void *))                                                                           \
    CALL(void, writebatch_put, (void *, const char *, size_t, const char *, size_t))                                   \
    CALL(void, writebatch_delete, (void *, const char *, size_t))                                                      \
    CALL(void, write, (void *, const void *, void *, char **))                                                         \
    CALL(char *, get, (void *, const void *, const char *, size_t, size_t *, char **))                                 \
    CALL(void *, create_iterator, (void *, const void *))                                                              \
    CALL(void, iter_destroy, (void *))                                                                                 \
    CALL(unsigned char, iter_valid, (const void *))                                                                    \
    CALL(void, iter_seek, (void *, const char *, size_t))                                                              \
    CALL(void, iter_next, (void *))                                                                                    \
    CALL(const char *, iter_key, (const void *, size_t *))                                                             \
    CALL(const char *, iter_value, (const void *, size_t *))                                                           \
    CALL(void, iter_get_error, (const void *, char **))                                                                \
    CALL(void,                                                                                                         \
         approximate_sizes,                                                                                            \
         (void *, int, const char *const *, const size_t *, const char *const *, const size_t *, uint64_t *))          \
    CALL(void, compact_range, (void *, const char *, size_t, const char *, size_t))                                    \
    CALL(void, free, (void *))

#define DECLARE(result, name, params) result(*name) params;
extern struct leveldb {
    LEVELDB_FUNCTIONS(DECLARE)
} leveldb;

typedef struct {
    PyObject_HEAD
    void *db, *cache, *filter, *read_options;
    double last_lookup_s;    /* when the last lookup finished */
    double last_disk_wait_s; /* when the last lookup that waited for the disk finished */
} NativeLevelDb;

typedef struct {
    const char *data;
    size_t size;
} slice;

/* Returns whether the database is open. If not, sets RuntimeError. */
int check_open(const NativeLevelDb *self);

/* Returns whether `obj` is a NativeLevelDb. */
int is_leveldb(PyObject *obj);

/* Raises OSError with LevelDB's error message and frees the message. Returns NULL. */
PyObject *raise_leveldb_error(char *error);

/* The result of a scan over records. */
typedef enum { SCAN_OK, SCAN_NO_MEMORY, SCAN_DB_ERROR, SCAN_CORRUPT } scan_status;

/* Destroys a scan's iterator, which may be NULL. Returns SCAN_DB_ERROR if LevelDB reported an error, and `status`
   otherwise. */
scan_status finish_scan(void *iter, scan_status status, char **error);

/* Returns whether a scan succeeded. If not, sets an exception and frees `error`. */
int check_scan_status(scan_status status, char *error);

/* Detects lookups that wait for the disk. They are timed without the GIL, so that a busy process does not appear to
   have a slow disk. On a busy host a lookup may also be slow because its thread is preempted, so it counts only if the
   thread has also had a voluntary context switch. */
typedef struct {
    double last_s;
    long voluntary_switches;
    int has_waited;
} lookup_timer;

lookup_timer lookup_timer_start(void);

/* Must be called after each lookup. */
void lookup_timer_lap(lookup_timer *timer);

/* Publishes the timer's results for `lookup_times`. Requires the GIL. */
void record_lookup_times(NativeLevelDb *self, const lookup_timer *timer);

#endif
