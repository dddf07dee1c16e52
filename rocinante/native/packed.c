#include "packed.h"

#include "bytes.h"
#include "flow_record.h"

#define COMMON_FIELD_BYTES 8, 8, 4, 2, 1, 1, 8, 8, 8, 8

static const record_layout V4 = {1, 4, 16, 74, 7, 23, {2, 1, 1, 4, 4, 2, 2, COMMON_FIELD_BYTES, 4, 2, 4, 4, 2, 2}};
static const record_layout V6 = {
    2, 5, 40, 110, 9, 28, {2, 1, 1, 8, 8, 8, 8, 2, 2, COMMON_FIELD_BYTES, 8, 8, 2, 8, 8, 8, 8, 2, 2}};

/* The value columns that validation ignores: both timestamps, the mark and the counters. */
static const uint64_t UNCHECKED_VALUE_COLUMNS = 0x3C7;

enum { ICMP = 1, ICMPV6 = 58 };

static const uint8_t MAGIC[5] = {'R', 'F', 'B', '1', 1};

static size_t record_bytes(const record_layout *layout) { return (size_t)layout->key_bytes + layout->value_bytes; }

static int has_header(const uint8_t *data, size_t size) {
    return size >= HEADER_BYTES && !memcmp(data, MAGIC, sizeof MAGIC) && !load_be16(data + 6) && load_be32(data + 8);
}

int packed_parse(packed_batch *batch, const uint8_t *data, size_t size) {
    if (!has_header(data, size)) return 0;
    const record_layout *layout = data[5] == V4.packed_kind ? &V4 : data[5] == V6.packed_kind ? &V6 : NULL;
    if (!layout) return 0;
    batch->layout = layout;
    batch->count = load_be32(data + 8);
    uint64_t unpacked_size = HEADER_BYTES + (uint64_t)batch->count * record_bytes(layout);
    if (unpacked_size > (uint64_t)size * RATIO_MAX || unpacked_size > PTRDIFF_MAX) return 0;
    size_t pos = HEADER_BYTES;
    unsigned offset = 0;
    for (unsigned i = 0; i < layout->columns; i++) {
        column *col = &batch->columns[i];
        unsigned field_bytes = layout->field_bytes[i];
        if (size - pos < 1 + field_bytes) return 0;
        unsigned width = data[pos];
        if (width > field_bytes || (width & (width - 1))) return 0;
        *col = (column){
            (uint8_t)field_bytes, (uint8_t)width, (uint8_t)offset, load_be(data + pos + 1, field_bytes), NULL};
        pos += 1 + field_bytes;
        col->deltas = data + pos;
        if (width && (size - pos) / width < batch->count) return 0;
        pos += (size_t)width * batch->count;
        offset += field_bytes;
    }
    return pos == size;
}

/* --- canonical form: some delta is 0, and some delta needs the upper half of the column's width */

/* These loops are written so that the compiler vectorizes them. */
#define DEFINE_DELTA_CHECKS(BITS, UPPER)                                                                               \
    static int is_minimal##BITS(const uint8_t *deltas, uint32_t count) {                                               \
        uint##BITS##_t all_bits = 0, has_zero = 0;                                                                     \
        for (uint32_t i = 0; i < count; i++) {                                                                         \
            uint##BITS##_t value = load##BITS(deltas + (size_t)i * (BITS / 8));                                        \
            all_bits |= value;                                                                                         \
            has_zero |= value == 0;                                                                                    \
        }                                                                                                              \
        return has_zero && (SWAP_BE##BITS(all_bits) & (UPPER));                                                        \
    }                                                                                                                  \
    static int any_exceeds##BITS(const uint8_t *deltas, uint32_t count, uint##BITS##_t delta_max) {                    \
        uint##BITS##_t exceeds = 0;                                                                                    \
        for (uint32_t i = 0; i < count; i++) exceeds |= load_be##BITS(deltas + (size_t)i * (BITS / 8)) > delta_max;    \
        return exceeds != 0;                                                                                           \
    }

DEFINE_DELTA_CHECKS(8, 0xFF)
DEFINE_DELTA_CHECKS(16, 0xFF00)
DEFINE_DELTA_CHECKS(32, 0xFFFF0000)
DEFINE_DELTA_CHECKS(64, 0xFFFFFFFF00000000)

/* No delta may exceed `delta_max`, or base + delta would overflow the field. */
#define RETURN_IS_CANONICAL(BITS)                                                                                      \
    return is_minimal##BITS(col->deltas, count) &&                                                                     \
           (max_for_width(BITS / 8) <= delta_max || !any_exceeds##BITS(col->deltas, count, (uint##BITS##_t)delta_max));

static int column_is_canonical(const column *col, uint32_t count) {
    uint64_t delta_max = max_for_width(col->field_bytes) - col->base;
    switch (col->width) {
    case 0:
        return 1;
    case 1:
        RETURN_IS_CANONICAL(8)
    case 2:
        RETURN_IS_CANONICAL(16)
    case 4:
        RETURN_IS_CANONICAL(32)
    default:
        RETURN_IS_CANONICAL(64)
    }
}

int packed_is_canonical(const packed_batch *batch) {
    for (unsigned i = 0; i < batch->layout->columns; i++)
        if (!column_is_canonical(&batch->columns[i], batch->count)) return 0;
    return 1;
}

/* --- unpacking */

#define DECODE_COLUMN(FIELD, WIDTH)                                                                                    \
    for (uint32_t i = 0; i < count; i++, dst += stride, src += WIDTH / 8)                                              \
        store_be##FIELD(dst, (uint##FIELD##_t)(base + load_be##WIDTH(src)));                                           \
    return;

/* Decodes `count` values of a non-constant column, beginning at record `start`. */
static void decode_column(const column *col, uint32_t start, uint32_t count, uint8_t *dst, size_t stride) {
    const uint8_t *src = col->deltas + (size_t)start * col->width;
    uint64_t base = col->base;
    switch (col->field_bytes * 16 + col->width) {
    case 0x11:
        DECODE_COLUMN(8, 8)
    case 0x21:
        DECODE_COLUMN(16, 8)
    case 0x22:
        DECODE_COLUMN(16, 16)
    case 0x41:
        DECODE_COLUMN(32, 8)
    case 0x42:
        DECODE_COLUMN(32, 16)
    case 0x44:
        DECODE_COLUMN(32, 32)
    case 0x81:
        DECODE_COLUMN(64, 8)
    case 0x82:
        DECODE_COLUMN(64, 16)
    case 0x84:
        DECODE_COLUMN(64, 32)
    default:
        DECODE_COLUMN(64, 64)
    }
}

void packed_cursor_init(
    packed_cursor *cursor, const packed_batch *batch, unsigned first, unsigned stop, uint64_t skip_mask) {
    cursor->batch = batch;
    cursor->first = first;
    cursor->stop = stop;
    cursor->skip_mask = skip_mask;
    cursor->offset = batch->columns[first].offset;
    cursor->stride = batch->columns[stop - 1].offset + batch->columns[stop - 1].field_bytes - cursor->offset;
    uint32_t count = batch->count < BLOCK_RECORDS ? batch->count : BLOCK_RECORDS;
    memset(cursor->records, 0, cursor->stride);
    for (unsigned i = first; i < stop; i++) { /* constant columns are written once and reused by every block */
        const column *col = &batch->columns[i];
        if (!col->width) store_be(cursor->records + col->offset - cursor->offset, col->field_bytes, col->base);
    }
    for (uint32_t i = 1; i < count; i++) memcpy(cursor->records + i * cursor->stride, cursor->records, cursor->stride);
}

uint32_t packed_cursor_read(packed_cursor *cursor, uint32_t start) {
    const packed_batch *batch = cursor->batch;
    uint32_t remaining = batch->count - start, count = remaining < BLOCK_RECORDS ? remaining : BLOCK_RECORDS;
    for (unsigned i = cursor->first; i < cursor->stop; i++) {
        const column *col = &batch->columns[i];
        if (col->width && !(cursor->skip_mask >> i & 1))
            decode_column(col, start, count, cursor->records + col->offset - cursor->offset, cursor->stride);
    }
    return count;
}

/* --- record validation; must match `fallback/batches.py` */

/* Returns whether a key has the wrong family, is not in canonical order, or is ICMP with two different ports. */
static inline int key_is_invalid(const uint8_t *key, int is_v6, int *same_endpoints) {
    unsigned address_bytes = is_v6 ? 16 : 4;
    const uint8_t *ports = key + 4 + 2 * address_bytes;
    int order = is_v6 ? memcmp(key + 4, key + 20, 16)
                      : (load_be32(key + 4) > load_be32(key + 8)) - (load_be32(key + 4) < load_be32(key + 8));
    unsigned a_port = load_be16(ports), b_port = load_be16(ports + 2), protocol = key[3];
    *same_endpoints = !order && a_port == b_port;
    return key[2] != (is_v6 ? 6 : 4) || order > 0 || (!order && a_port > b_port) ||
           (a_port != b_port && (protocol == ICMP || protocol == ICMPV6));
}

/* Returns whether any of 4 to 16 bytes is nonzero. */
static inline int any_nonzero(const uint8_t *p, unsigned size) {
    if (size < 8) return load32(p) != 0;
    return (load64(p) | load64(p + size - 8)) != 0;
}

static inline int record_is_invalid(const uint8_t *key, const uint8_t *value, int is_v6) {
    unsigned address_bytes = is_v6 ? 16 : 4, flags = load_be16(value + 20);
    const uint8_t *backend = value + 56, *source = backend + address_bytes + 2, *destination = source + address_bytes;
    int same_endpoints, invalid = key_is_invalid(key, is_v6, &same_endpoints);
    invalid |= (same_endpoints && (flags & REVERSED)) || value[22] > TCP_STATE_MAX || value[23] || flags > KNOWN_FLAGS;
    if (!(flags & HAS_BACKEND)) invalid |= any_nonzero(backend, address_bytes) || load16(backend + address_bytes);
    if (!(flags & HAS_REPLY))
        invalid |= any_nonzero(source, address_bytes) || any_nonzero(destination, address_bytes) ||
                   load32(destination + address_bytes);
    if (!(flags & (BACKEND_V4 | REPLY_V4))) return invalid;
    if (!is_v6) return 1;
    if (flags & BACKEND_V4) invalid |= !(flags & HAS_BACKEND) || any_nonzero(backend + 4, 12);
    if (flags & REPLY_V4)
        invalid |= !(flags & HAS_REPLY) || any_nonzero(source + 4, 12) || any_nonzero(destination + 4, 12);
    return invalid;
}

/* Callers pass a constant as `is_v6` so that the loop is specialized. */
static inline __attribute__((always_inline)) uint32_t find_invalid(const uint8_t *records, uint32_t count, int is_v6) {
    size_t key_bytes = is_v6 ? 40 : 16, stride = is_v6 ? 150 : 90;
    for (uint32_t i = 0; i < count; i++, records += stride)
        if (record_is_invalid(records, records + key_bytes, is_v6)) return i;
    return count;
}

uint32_t fixed_find_invalid(const record_layout *layout, const uint8_t *records, uint32_t count) {
    return layout == &V6 ? find_invalid(records, count, 1) : find_invalid(records, count, 0);
}

int packed_records_valid(const packed_batch *batch) {
    const record_layout *layout = batch->layout;
    packed_cursor cursor;
    packed_cursor_init(&cursor, batch, 0, layout->columns, UNCHECKED_VALUE_COLUMNS << layout->key_columns);
    for (uint32_t start = 0, count; start < batch->count; start += count) {
        count = packed_cursor_read(&cursor, start);
        if (fixed_find_invalid(layout, cursor.records, count) < count) return 0;
    }
    return 1;
}

int fixed_has_timestamps(const record_layout *layout, const uint8_t *records, uint32_t count) {
    size_t stride = record_bytes(layout);
    for (const uint8_t *p = records + layout->key_bytes; count; count--, p += stride)
        if (!load_be64(p) || !load_be64(p + 8)) return 0;
    return 1;
}

int fixed_may_be_mapped(const uint8_t *record) {
    return !load_be64(record + 4) && !load_be64(record + 20);
}

/* --- packing */

const record_layout *fixed_parse(const uint8_t *data, size_t size, uint32_t *count) {
    if (!has_header(data, size)) return NULL;
    const record_layout *layout = data[5] == V4.kind ? &V4 : data[5] == V6.kind ? &V6 : NULL;
    *count = load_be32(data + 8);
    return layout && size - HEADER_BYTES == (uint64_t)*count * record_bytes(layout) ? layout : NULL;
}

#define UPDATE_RANGE(BITS)                                                                                             \
    for (uint32_t i = 0; i < count; i++, src += stride) {                                                              \
        uint##BITS##_t value = load_be##BITS(src);                                                                     \
        low = value < low ? value : low;                                                                               \
        high = value > high ? value : high;                                                                            \
    }                                                                                                                  \
    break;

/* Widens the range [*min, *max] to include the values of a field. */
static void update_range(
    const uint8_t *src, size_t stride, uint32_t count, unsigned field_bytes, uint64_t *min, uint64_t *max) {
    uint64_t low = *min, high = *max;
    switch (field_bytes) {
    case 1:
        UPDATE_RANGE(8)
    case 2:
        UPDATE_RANGE(16)
    case 4:
        UPDATE_RANGE(32)
    default:
        UPDATE_RANGE(64)
    }
    *min = low;
    *max = high;
}

size_t packed_plan(packed_batch *plan, const record_layout *layout, const uint8_t *records, uint32_t count) {
    uint64_t min[COLUMNS_MAX], max[COLUMNS_MAX];
    size_t stride = record_bytes(layout), size = HEADER_BYTES;
    for (unsigned i = 0; i < layout->columns; i++) {
        min[i] = UINT64_MAX;
        max[i] = 0;
    }
    for (uint32_t first = 0; first < count; first += BLOCK_RECORDS) { /* a block stays cached for all its fields */
        uint32_t block_count = count - first < BLOCK_RECORDS ? count - first : BLOCK_RECORDS;
        const uint8_t *field = records + first * stride;
        for (unsigned i = 0; i < layout->columns; field += layout->field_bytes[i++])
            update_range(field, stride, block_count, layout->field_bytes[i], &min[i], &max[i]);
    }
    plan->layout = layout;
    plan->count = count;
    for (unsigned i = 0, offset = 0; i < layout->columns; offset += layout->field_bytes[i++]) {
        uint64_t span = max[i] - min[i];
        unsigned width = !span                      ? 0
                         : span <= max_for_width(1) ? 1
                         : span <= max_for_width(2) ? 2
                         : span <= max_for_width(4) ? 4
                                                    : 8;
        plan->columns[i] = (column){layout->field_bytes[i], (uint8_t)width, (uint8_t)offset, min[i], NULL};
        size += 1 + layout->field_bytes[i] + (size_t)width * count;
    }
    return size;
}

#define ENCODE_COLUMN(FIELD, WIDTH)                                                                                    \
    for (uint32_t i = 0; i < count; i++, src += stride, dst += WIDTH / 8)                                              \
        store_be##WIDTH(dst, (uint##WIDTH##_t)(load_be##FIELD(src) - base));                                           \
    return;

static void encode_column(const column *col, const uint8_t *src, size_t stride, uint32_t count, uint8_t *dst) {
    uint64_t base = col->base;
    switch (col->field_bytes * 16 + col->width) {
    case 0x11:
        ENCODE_COLUMN(8, 8)
    case 0x21:
        ENCODE_COLUMN(16, 8)
    case 0x22:
        ENCODE_COLUMN(16, 16)
    case 0x41:
        ENCODE_COLUMN(32, 8)
    case 0x42:
        ENCODE_COLUMN(32, 16)
    case 0x44:
        ENCODE_COLUMN(32, 32)
    case 0x81:
        ENCODE_COLUMN(64, 8)
    case 0x82:
        ENCODE_COLUMN(64, 16)
    case 0x84:
        ENCODE_COLUMN(64, 32)
    default:
        ENCODE_COLUMN(64, 64)
    }
}

void packed_write(const packed_batch *plan, const uint8_t *records, uint8_t *dst) {
    const record_layout *layout = plan->layout;
    uint8_t *start[COLUMNS_MAX];
    size_t stride = record_bytes(layout);
    memcpy(dst, MAGIC, sizeof MAGIC);
    dst[5] = layout->packed_kind;
    store_be16(dst + 6, 0);
    store_be32(dst + 8, plan->count);
    dst += HEADER_BYTES;
    for (unsigned i = 0; i < layout->columns; i++) {
        const column *col = &plan->columns[i];
        dst[0] = col->width;
        store_be(dst + 1, col->field_bytes, col->base);
        start[i] = dst + 1 + col->field_bytes;
        dst = start[i] + (size_t)col->width * plan->count;
    }
    for (uint32_t first = 0; first < plan->count; first += BLOCK_RECORDS) {
        uint32_t block_count = plan->count - first < BLOCK_RECORDS ? plan->count - first : BLOCK_RECORDS;
        for (unsigned i = 0; i < layout->columns; i++) {
            const column *col = &plan->columns[i];
            if (col->width)
                encode_column(col, records + first * stride + col->offset, stride, block_count,
                              start[i] + (size_t)first * col->width);
        }
    }
}
