/* Reads and writes batches of flows, packed and of the fixed kinds, to the byte as in docs/internals/flow-format.md.
   Does not depend on Python. `flows/columnar.py` and `fallback/batches.py` do the same in numpy, and also say what is wrong
   with a batch: this code only finds that something is. It reads nothing outside the bytes of a batch, whatever they
   are. */
#ifndef ROCINANTE_PACKED_H
#define ROCINANTE_PACKED_H

#include <stddef.h>
#include <stdint.h>

enum {
    HEADER_BYTES = 12,
    COLUMNS_MAX = 28,
    RECORD_BYTES_MAX = 150,
    RATIO_MAX = 16, /* as columnar.py has it */
    BLOCK_RECORDS = 128, /* taken apart at a time: they stay in the processor's nearest cache */
};

typedef struct {
    uint8_t kind, packed_kind;
    uint8_t key_bytes, value_bytes;
    uint8_t key_columns, columns;
    uint8_t field_bytes[COLUMNS_MAX];
} layout;

typedef struct {
    uint8_t field_bytes;
    uint8_t width; /* of a difference; 0: all values are `base` */
    uint8_t offset; /* of the field in a record */
    uint64_t base;
    const uint8_t *differences;
} column;

typedef struct {
    const layout *layout;
    uint32_t count;
    column columns[COLUMNS_MAX];
} packed_batch;

/* Reads the header and the columns. Returns 0 if they do not fit together, or if the batch would be more than RATIO_MAX
   times as long unpacked. So the size of a batch limits the work on it. */
int packed_read(packed_batch *batch, const uint8_t *bytes, size_t size);

/* Whether each column has exactly the form that packing makes. */
int packed_is_tight(const packed_batch *batch);

/* Whether no record breaks a rule of the format. */
int packed_is_sound(const packed_batch *batch);

/* Some columns of the records, one block after the other. */
typedef struct {
    const packed_batch *batch;
    unsigned first, stop; /* of the columns */
    unsigned offset, bytes; /* of the part in a record */
    uint64_t without; /* a bit for each column that nobody will look at */
    uint8_t records[BLOCK_RECORDS * RECORD_BYTES_MAX]; /* each of `bytes` */
} packed_part;

void packed_begin(packed_part *part, const packed_batch *batch, unsigned first, unsigned stop, uint64_t without);

/* Fills `records` with those from number `at` on. Returns how many. */
uint32_t packed_next(packed_part *part, uint32_t at);

/* The layout of a batch of a fixed kind and the number of its records; NULL where it is none, or its length is wrong. */
const layout *fixed_read(const uint8_t *bytes, size_t size, uint32_t *count);

/* The number of the first record that breaks a rule of the format; `count` where none does. */
uint32_t fixed_suspect(const layout *of, const uint8_t *records, uint32_t count);

/* Whether each record has a deadline and an update time, the first fields of its value. */
int fixed_have_times(const layout *of, const uint8_t *records, uint32_t count);

/* Whether an IPv6 record might be between mapped IPv4 addresses: the upper halves of both are 0. */
int fixed_may_be_mapped(const uint8_t *record);

/* Plans the packing of a batch: the base and the width of each column. Returns the length of the packed batch. */
size_t packed_plan(packed_batch *plan, const layout *of, const uint8_t *records, uint32_t count);

/* Writes the packed batch. `to` must have room for that length. */
void packed_write(const packed_batch *plan, const uint8_t *records, uint8_t *to);

#endif
