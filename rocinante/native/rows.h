/* Writes values into the rows of a table; see `tables/rows.py`. Does not depend on Python. */
#ifndef ROCINANTE_ROWS_H
#define ROCINANTE_ROWS_H

#include <stddef.h>
#include <stdint.h>

enum { BLOCK_ROWS = 64 };

typedef struct {
    uint8_t *slots;
    size_t slot_bytes;
    uint8_t *earliest; /* uint64 per BLOCK_ROWS rows: a lower bound of their deadlines */
    uint8_t *states;
    uint8_t *changed; /* uint32 per row: its last change number; NULL if changes are not tracked */
    uint32_t change;  /* the change number to store in `changed` */
    uint64_t capacity;
} row_table;

/* Returns whether all `rows` (int64) are within the table's capacity. */
int rows_in_bounds(const row_table *table, const uint8_t *rows, size_t count);

/* Finds the rows whose deadline would move earlier if `values` were written. Stores them in `earlier` (int64, with
   capacity for `count`) and returns their number. Rows without a live record are skipped. The result may have
   duplicates. */
size_t rows_find_earlier(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride,
    uint8_t *earlier);

/* Writes values that are `stride` bytes apart into `rows`, updating the slots, states and earliest deadlines. If a row
   occurs more than once, the last value wins. */
void rows_write(const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride);

/* A source and a destination array with rows of the same size. */
typedef struct {
    const uint8_t *src;
    uint8_t *dst;
    size_t row_bytes;
} array_pair;

/* Appends copies of `rows` (int64) to the `saved` rows already in the destination arrays, and records where they are in
   `positions` (uint32 per row, 1-based). Skips rows that are already saved or outside [first, stop). Returns the new
   number of saved rows. */
uint64_t rows_save(
    const array_pair *pairs, size_t pair_count, const uint8_t *rows, size_t count, uint8_t *positions, uint64_t first,
    uint64_t stop, uint64_t saved);

/* Copies saved rows back over `count` rows, as indicated by `positions`. Returns the number of rows restored. */
size_t rows_restore(const array_pair *pairs, size_t pair_count, const uint8_t *positions, size_t count, uint64_t saved);

#endif
