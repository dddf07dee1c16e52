#include "rows.h"

#include "bytes.h"

enum {
    FREE = 0, /* row states; must match tables/rows.py */
    INLINE = 1,
    SUPERSEDED = 3,
    PREFETCH_DISTANCE = 8, /* in rows */
    CACHE_LINE_BYTES = 64,
};

int rows_in_bounds(const row_table *table, const uint8_t *rows, size_t count) {
    for (size_t i = 0; i < count; i++)
        if (load64(rows + 8 * i) >= table->capacity) return 0;
    return 1;
}

/* Returns the deadline of a value, with 0 (no deadline) mapped to UINT64_MAX. */
static inline uint64_t deadline_of(const uint8_t *value) {
    uint64_t deadline = load_be64(value);
    return deadline ? deadline : UINT64_MAX;
}

size_t rows_find_earlier(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride,
    uint8_t *earlier) {
    size_t found = 0;
    for (size_t i = 0; i < count; i++, values += stride) {
        uint64_t row = load64(rows + 8 * i);
        uint8_t state = table->states[row];
        if (state != FREE && state != SUPERSEDED &&
            deadline_of(values) < deadline_of(table->slots + row * table->slot_bytes))
            store64(earlier + 8 * found++, row);
    }
    return found;
}

static inline void prefetch_row(const row_table *table, uint64_t row) {
    const uint8_t *slot = table->slots + row * table->slot_bytes;
    __builtin_prefetch(slot, 1);
    __builtin_prefetch(slot + CACHE_LINE_BYTES, 1);
    __builtin_prefetch(table->states + row, 1);
}

/* Callers pass a constant as `slot_bytes` so that the copy compiles to a few moves. */
static inline __attribute__((always_inline)) void write_rows(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride,
    size_t slot_bytes) {
    for (size_t i = 0; i < count; i++, values += stride) {
        if (i + PREFETCH_DISTANCE < count) prefetch_row(table, load64(rows + 8 * (i + PREFETCH_DISTANCE)));
        uint64_t row = load64(rows + 8 * i);
        memcpy(table->slots + row * slot_bytes, values, slot_bytes);
        uint8_t *earliest = table->earliest + 8 * (row / BLOCK_ROWS);
        if (deadline_of(values) < load64(earliest)) store64(earliest, deadline_of(values));
        table->states[row] = INLINE;
        if (table->changed) store32(table->changed + 4 * row, table->change);
    }
}

void rows_write(const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride) {
    if (table->slot_bytes == 74)
        write_rows(table, rows, count, values, stride, 74);
    else if (table->slot_bytes == 110)
        write_rows(table, rows, count, values, stride, 110);
    else
        write_rows(table, rows, count, values, stride, table->slot_bytes);
}

uint64_t rows_save(
    const array_pair *pairs, size_t pair_count, const uint8_t *rows, size_t count, uint8_t *positions, uint64_t first,
    uint64_t stop, uint64_t saved) {
    for (size_t i = 0; i < count && saved < stop; i++) {
        uint64_t row = load64(rows + 8 * i),
                 upcoming = i + PREFETCH_DISTANCE < count ? load64(rows + 8 * (i + PREFETCH_DISTANCE)) : stop;
        if (upcoming >= first && upcoming < stop && !load32(positions + 4 * upcoming))
            for (size_t j = 0; j < pair_count; j++)
                __builtin_prefetch(pairs[j].src + upcoming * pairs[j].row_bytes);
        if (row < first || row >= stop || load32(positions + 4 * row)) continue;
        for (const array_pair *pair = pairs; pair < pairs + pair_count; pair++)
            memcpy(pair->dst + saved * pair->row_bytes, pair->src + row * pair->row_bytes, pair->row_bytes);
        store32(positions + 4 * row, (uint32_t)++saved);
    }
    return saved;
}

size_t rows_restore(
    const array_pair *pairs, size_t pair_count, const uint8_t *positions, size_t count, uint64_t saved) {
    size_t restored = 0;
    for (size_t i = 0; i < count; i++) {
        uint64_t position = load32(positions + 4 * i),
                 upcoming = i + PREFETCH_DISTANCE < count ? load32(positions + 4 * (i + PREFETCH_DISTANCE)) : 0;
        if (upcoming && upcoming <= saved)
            for (size_t j = 0; j < pair_count; j++)
                __builtin_prefetch(pairs[j].src + (upcoming - 1) * pairs[j].row_bytes);
        if (!position || position > saved) continue;
        for (const array_pair *pair = pairs; pair < pairs + pair_count; pair++)
            memcpy(pair->dst + i * pair->row_bytes, pair->src + (position - 1) * pair->row_bytes, pair->row_bytes);
        restored++;
    }
    return restored;
}
