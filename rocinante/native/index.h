/* A hash index from keys to row numbers; `_compiled.pyi` describes the design. Does not depend on Python.

   The index owns the buckets, and the table owns the keys. No function accesses memory outside these arrays, whatever
   they contain, even if another process writes to them during a lookup. */
#ifndef ROCINANTE_INDEX_H
#define ROCINANTE_INDEX_H

#include <stddef.h>
#include <stdint.h>

enum {
    BUCKET_SLOTS = 8,
    PAGE_BUCKETS = 128,
    PAGE_ROWS = 552, /* average number of rows per page above which the next page is split */
    REMOVALS_PER_SWEEP = 128,
};

/* Occupies one CPU cache line. */
typedef struct {
    uint32_t tags[BUCKET_SLOTS], rows[BUCKET_SLOTS];
} bucket;

typedef struct {
    uint8_t *keys;     /* indexed by row */
    uint64_t capacity; /* number of rows that `keys` can hold */
    size_t key_bytes;  /* a multiple of 8 */
    bucket *buckets;
    uint64_t pages_max;
    uint64_t *secrets;         /* hash parameters: two for every 8 bytes of a key */
    uint64_t count;            /* rows in the index */
    uint64_t tombstones;       /* slots whose row was removed while the bucket was full */
    uint64_t removals;         /* rows removed since the last sweep for tombstones */
    uint32_t size, split;      /* size + split pages are in use; size is a power of 2 */
    uint64_t predicted_row;    /* the row after the last one that `index_find_or_add` returned */
    uint32_t sweep_page;       /* the next page to sweep */
    uint32_t prefaulted_pages; /* pages whose memory has been requested from the kernel */
} row_index;

/* A strided array of keys. */
typedef struct {
    const uint8_t *first;
    ptrdiff_t stride;
    size_t count;
} key_list;

static inline const uint8_t *key_at(const key_list *keys, size_t i) {
    return keys->first + (ptrdiff_t)i * keys->stride;
}

/* Returns the row of a key, or -1 if it is missing. */
int64_t index_find_one(const row_index *index, const uint8_t *key);

/* Writes the row of each key to `rows` (int64; -1 if missing). Returns the number of keys found. */
size_t index_find(const row_index *index, const key_list *keys, uint8_t *rows);

/* Assigns a row to each key whose entry in `rows` is -1, and stores the key in that row. Rows are allocated from
   `reused` (int64) first, then consecutively from `next_row`.

   All occurrences of a duplicate key get the row of the last occurrence. The surplus rows are written in order to
   `unused` (int64, with capacity for all keys). Returns their number, or -1 if a page was full and the index could not
   grow; some keys may have been added in that case. */
int64_t index_add(
    row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *reused, size_t reused_count,
    uint64_t next_row, uint8_t *unused);

/* Combines `index_find` and `index_add`, with one probe per key. Rows are allocated from the end of `free_rows`
   (uint32) first, then consecutively from `next_row`; the caller ensures that the table has them. `states` must be 0
   for rows in `free_rows` and nonzero for rows in the index. Stores the number of allocated rows in `*allocated`, and
   returns the same as `index_add`. */
int64_t index_find_or_add(
    row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *free_rows, size_t free_count,
    uint64_t next_row, const uint8_t *states, uint8_t *unused, size_t *allocated);

/* Removes distinct `rows` (int64) from the index. Their keys stay in the table. Returns 0 at the first row that is not
   in the index; the preceding rows remain removed. */
int index_remove(row_index *index, const uint8_t *rows, size_t count);

#endif
