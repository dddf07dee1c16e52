/* Parses, validates, packs and unpacks flow batches of the packed and fixed kinds, as specified in
   docs/internals/flow-format.md. Does not depend on Python, and never reads outside a batch, whatever it contains.

   This code only detects that a batch is invalid. `flows/columnar.py` and `fallback/batches.py` implement the same
   format in numpy and also report the reason. */
#ifndef ROCINANTE_PACKED_H
#define ROCINANTE_PACKED_H

#include <stddef.h>
#include <stdint.h>

enum {
    HEADER_BYTES = 12,
    COLUMNS_MAX = 28,
    RECORD_BYTES_MAX = 150,
    RATIO_MAX = 16,      /* maximum compression ratio; must match fallback/batches.py */
    BLOCK_RECORDS = 128, /* records processed at a time, so that they stay in the L1 cache */
};

typedef struct {
    uint8_t kind, packed_kind;
    uint8_t key_bytes, value_bytes;
    uint8_t key_columns, columns;
    uint8_t field_bytes[COLUMNS_MAX];
} record_layout;

typedef struct {
    uint8_t field_bytes;
    uint8_t width;  /* of a delta; 0 if all values equal `base` */
    uint8_t offset; /* of the field within a record */
    uint64_t base;
    const uint8_t *deltas;
} column;

typedef struct {
    const record_layout *layout;
    uint32_t count;
    column columns[COLUMNS_MAX];
} packed_batch;

/* Parses the header and the column descriptors. Returns 0 if they are inconsistent, or if unpacking would expand the
   batch by more than RATIO_MAX. The size of a batch therefore bounds the work that it can cause. */
int packed_parse(packed_batch *batch, const uint8_t *data, size_t size);

/* Returns whether every column is in canonical form, that is, exactly as `packed_write` would encode it. */
int packed_is_canonical(const packed_batch *batch);

/* Returns whether all records satisfy the rules of the format. */
int packed_records_valid(const packed_batch *batch);

/* Decodes a range of columns into records, one block at a time. */
typedef struct {
    const packed_batch *batch;
    unsigned first, stop;                              /* the range of columns */
    unsigned offset, stride;                           /* offset and size of these columns within a full record */
    uint64_t skip_mask;                                /* one bit for each column that need not be decoded */
    uint8_t records[BLOCK_RECORDS * RECORD_BYTES_MAX]; /* the current block, `stride` bytes per record */
} packed_cursor;

void packed_cursor_init(
    packed_cursor *cursor, const packed_batch *batch, unsigned first, unsigned stop, uint64_t skip_mask);

/* Decodes the block that begins at record `start` into `cursor->records`. Returns the number of records. */
uint32_t packed_cursor_read(packed_cursor *cursor, uint32_t start);

/* Parses the header of a fixed-kind batch. Returns its layout and stores its record count, or returns NULL if the batch
   is of another kind or has the wrong length. */
const record_layout *fixed_parse(const uint8_t *data, size_t size, uint32_t *count);

/* Returns the index of the first record that violates the format, or `count` if all are valid. */
uint32_t fixed_find_invalid(const record_layout *layout, const uint8_t *records, uint32_t count);

/* Returns whether every record has a deadline and an update time, the first two fields of its value. */
int fixed_has_timestamps(const record_layout *layout, const uint8_t *records, uint32_t count);

/* Returns whether both addresses of an IPv6 record may be IPv4-mapped: their upper halves are 0. */
int fixed_may_be_mapped(const uint8_t *record);

/* Computes the base and the width of each column. Returns the size of the packed batch. */
size_t packed_plan(packed_batch *plan, const record_layout *layout, const uint8_t *records, uint32_t count);

/* Writes the packed batch. `dst` must have the size that `packed_plan` returned. */
void packed_write(const packed_batch *plan, const uint8_t *records, uint8_t *dst);

#endif
