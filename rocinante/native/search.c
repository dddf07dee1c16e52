#include "search.h"

#include "bytes.h"

static inline __attribute__((always_inline)) int matches(const uint8_t *key, const uint8_t *pattern, size_t key_bytes) {
    uint64_t mismatch = 0;
    for (size_t offset = 0; offset < key_bytes; offset += 8)
        mismatch |= (load64(key + offset) ^ load64(pattern + offset)) & load64(pattern + key_bytes + offset);
    return !mismatch;
}

/* Callers pass a constant as `key_bytes` so that the loop is specialized. It does not branch on a match: every row is
   stored, and only a match advances the output position. */
static inline __attribute__((always_inline)) size_t search(
    const uint8_t *keys, size_t key_bytes, size_t first, size_t stop, const uint8_t *patterns, size_t pattern_count,
    uint8_t *rows) {
    size_t match_count = 0;
    for (size_t row = first; row < stop; row++) {
        int is_match = 0;
        for (size_t i = 0; i < pattern_count; i++)
            is_match |= matches(keys + row * key_bytes, patterns + 2 * i * key_bytes, key_bytes);
        store64(rows + 8 * match_count, row);
        match_count += (size_t)is_match;
    }
    return match_count;
}

size_t search_keys(
    const uint8_t *keys, size_t key_bytes, size_t first, size_t stop, const uint8_t *patterns, size_t pattern_count,
    uint8_t *rows) {
    if (key_bytes == 16 && pattern_count == 2) return search(keys, 16, first, stop, patterns, 2, rows);
    if (key_bytes == 16) return search(keys, 16, first, stop, patterns, pattern_count, rows);
    if (key_bytes == 40) return search(keys, 40, first, stop, patterns, pattern_count, rows);
    return search(keys, key_bytes, first, stop, patterns, pattern_count, rows);
}
