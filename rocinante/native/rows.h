/* Writes values into the rows of a table, as `tables/rows.py` does. Does not depend on Python. */
#ifndef ROCINANTE_ROWS_H
#define ROCINANTE_ROWS_H

#include <stddef.h>
#include <stdint.h>

enum { BLOCK_ROWS = 64 };

typedef struct {
    uint8_t *slots;
    size_t slot_bytes;
    uint8_t *earliest; /* uint64 for every BLOCK_ROWS rows: before it none of them ends */
    uint8_t *states;
    uint8_t *changed; /* uint32; NULL where nobody asks when a row changed */
    uint32_t change; /* the number that rows get there */
    uint64_t capacity;
} row_table;

/* Whether all of these rows (int64) are the table's. */
int rows_are_inside(const row_table *table, const uint8_t *rows, size_t count);

/* Writes the rows whose deadline becomes earlier by these values into `sooner` (int64, with room for all), and returns
   their number. Only rows that have a record count. A row may be there twice. */
size_t rows_sooner(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride, uint8_t *sooner);

/* Writes values, `stride` bytes from one to the next, into these rows: their slots and states, and the earliest
   deadlines. If a row is given several times, its last value stays. */
void rows_write(const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride);

/* An array by row, and another one to which rows are copied. */
typedef struct {
    const uint8_t *from;
    uint8_t *to;
    size_t bytes; /* of a row */
} row_copy;

/* Copies rows (int64) behind the `kept` ones that are there already, and notes their places in `places` (uint32 for
   each row; 1 is the first). Leaves out rows that have a place, and rows that are not between `first` and `stop` - 1.
   Returns how many rows there are then. */
uint64_t rows_remember(
    const row_copy *copies, size_t arrays, const uint8_t *rows, size_t count, uint8_t *places, uint64_t first,
    uint64_t stop, uint64_t kept);

/* Copies remembered rows back over `count` rows, whose places are in `places`. Returns how many were copied. */
size_t rows_recall(
    const row_copy *copies, size_t arrays, const uint8_t *places, size_t count, uint64_t kept);

#endif
