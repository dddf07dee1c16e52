/* Searches the keys of a table by masked comparison. Does not depend on Python. */
#ifndef ROCINANTE_SEARCH_H
#define ROCINANTE_SEARCH_H

#include <stddef.h>
#include <stdint.h>

/* Writes the rows in [first, stop) whose key matches any pattern to `rows` (int64, with capacity for the entire range),
   and returns their number. A pattern is a key followed by a mask of the bits that must be equal. */
size_t search_keys(
    const uint8_t *keys, size_t key_bytes, size_t first, size_t stop, const uint8_t *patterns, size_t pattern_count,
    uint8_t *rows);

#endif
