#include "rows.h"

#include "bytes.h"

enum {
    FREE = 0, /* as rows.py has them */
    HELD = 1,
    OVER = 3,
    AHEAD = 8, /* rows that are on their way from memory */
    LINE_BYTES = 64,
};

int rows_are_inside(const row_table *table, const uint8_t *rows, size_t count) {
    for (size_t n = 0; n < count; n++)
        if (own64(rows + 8 * n) >= table->capacity) return 0;
    return 1;
}

/* The deadline of a value. 0, which means none, becomes the greatest number. */
static inline uint64_t deadline_of(const uint8_t *value) {
    uint64_t deadline = big64(value);
    return deadline ? deadline : UINT64_MAX;
}

size_t rows_sooner(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride, uint8_t *sooner) {
    size_t found = 0;
    for (size_t n = 0; n < count; n++, values += stride) {
        uint64_t row = own64(rows + 8 * n);
        uint8_t state = table->states[row];
        if (state != FREE && state != OVER && deadline_of(values) < deadline_of(table->slots + row * table->slot_bytes))
            put_own64(sooner + 8 * found++, row);
    }
    return found;
}

static inline void fetch(const row_table *table, uint64_t row) {
    const uint8_t *slot = table->slots + row * table->slot_bytes;
    __builtin_prefetch(slot, 1);
    __builtin_prefetch(slot + LINE_BYTES, 1);
    __builtin_prefetch(table->states + row, 1);
}

/* Callers pass a constant as `slot_bytes`, so that the copy is a few moves. */
static inline __attribute__((always_inline)) void write_all(
    const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride,
    size_t slot_bytes) {
    for (size_t n = 0; n < count; n++, values += stride) {
        if (n + AHEAD < count) fetch(table, own64(rows + 8 * (n + AHEAD)));
        uint64_t row = own64(rows + 8 * n);
        memcpy(table->slots + row * slot_bytes, values, slot_bytes);
        uint8_t *earliest = table->earliest + 8 * (row / BLOCK_ROWS);
        if (deadline_of(values) < own64(earliest)) put_own64(earliest, deadline_of(values));
        table->states[row] = HELD;
        if (table->changed) put_own32(table->changed + 4 * row, table->change);
    }
}

void rows_write(const row_table *table, const uint8_t *rows, size_t count, const uint8_t *values, ptrdiff_t stride) {
    if (table->slot_bytes == 74)
        write_all(table, rows, count, values, stride, 74);
    else if (table->slot_bytes == 110)
        write_all(table, rows, count, values, stride, 110);
    else
        write_all(table, rows, count, values, stride, table->slot_bytes);
}

uint64_t rows_remember(
    const row_copy *copies, size_t arrays, const uint8_t *rows, size_t count, uint8_t *places, uint64_t first,
    uint64_t stop, uint64_t kept) {
    for (size_t n = 0; n < count && kept < stop; n++) {
        uint64_t row = own64(rows + 8 * n), later = n + AHEAD < count ? own64(rows + 8 * (n + AHEAD)) : stop;
        if (later >= first && later < stop && !own32(places + 4 * later))
            for (size_t array = 0; array < arrays; array++)
                __builtin_prefetch(copies[array].from + later * copies[array].bytes);
        if (row < first || row >= stop || own32(places + 4 * row)) continue;
        for (const row_copy *each = copies; each < copies + arrays; each++)
            memcpy(each->to + kept * each->bytes, each->from + row * each->bytes, each->bytes);
        put_own32(places + 4 * row, (uint32_t)++kept);
    }
    return kept;
}

size_t rows_recall(
    const row_copy *copies, size_t arrays, const uint8_t *places, size_t count, uint64_t kept) {
    size_t found = 0;
    for (size_t n = 0; n < count; n++) {
        uint64_t place = own32(places + 4 * n), later = n + AHEAD < count ? own32(places + 4 * (n + AHEAD)) : 0;
        if (later && later <= kept)
            for (size_t array = 0; array < arrays; array++)
                __builtin_prefetch(copies[array].from + (later - 1) * copies[array].bytes);
        if (!place || place > kept) continue;
        for (const row_copy *each = copies; each < copies + arrays; each++)
            memcpy(each->to + n * each->bytes, each->from + (place - 1) * each->bytes, each->bytes);
        found++;
    }
    return found;
}
