/* LevelDB, by the C interface of the library that plyvel has loaded, and what the types that read from it share. */
#ifndef ROCINANTE_ORDERED_H
#define ROCINANTE_ORDERED_H

#include "glue.h"

/* The used part of leveldb/c.h, as (result, name, arguments). */
#define LEVELDB(CALL)                                                                                                  \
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

#define DECLARE(result, name, given) result(*name) given;
extern struct leveldb {
    LEVELDB(DECLARE)
} leveldb;

typedef struct {
    PyObject_HEAD
    void *db, *cache, *filter, *reads;
    double looked_s, waited_s; /* when the last look-up ended, and the last one that had to wait for the disk */
} NativeLevelDb;

typedef struct {
    const char *at;
    size_t bytes;
} slice;

/* Whether the database is open. If not, an exception is set. */
int is_open(const NativeLevelDb *self);

/* Whether this is an NativeLevelDb. */
int is_ordered(PyObject *given);

/* Raises OSError with LevelDB's text, and frees it. Returns NULL. */
PyObject *failed(char *error);

/* How a walk over records ended. */
typedef enum { RIGHT, NO_MEMORY, FAILED, DAMAGED } outcome;

/* Closes the iterator of a walk, which may be NULL, and tells whether LevelDB has failed. */
outcome end_reading(void *iterator, outcome found, char **error);

/* Whether a walk ended well. If not, an exception is set, and `error` is freed. */
int is_right(outcome found, char *error);

/* The time that look-ups take. They are timed without the interpreter's lock, so that a busy process does not seem to
   have a slow disk. On a busy machine a thread may also lose its processor meanwhile; then it has not slept. */
typedef struct {
    double last_s;
    long sleeps;
    int has_waited;
} stopwatch;

stopwatch begin_looking(void);

/* Called after each look-up. */
void has_looked(stopwatch *timed);

/* Called with the interpreter's lock. */
void note_pace(NativeLevelDb *self, const stopwatch *timed);

#endif
