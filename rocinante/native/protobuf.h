/* Encodes protobuf fields. Each `put_` function returns a pointer past the bytes that it wrote. */
#ifndef ROCINANTE_PROTOBUF_H
#define ROCINANTE_PROTOBUF_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { WIRE_TYPE_LEN = 2 };

static inline size_t varint_bytes(uint64_t value) {
    size_t size = 1;
    for (; value >= 0x80; value >>= 7) size++;
    return size;
}

static inline uint8_t *put_varint(uint8_t *p, uint64_t value) {
    for (; value >= 0x80; value >>= 7) *p++ = (uint8_t)(value | 0x80);
    *p++ = (uint8_t)value;
    return p;
}

/* Writes a varint field, or nothing if the value is 0: protobuf omits default values. */
static inline uint8_t *put_varint_field(uint8_t *p, int field, uint64_t value) {
    if (!value) return p;
    *p++ = (uint8_t)(field << 3);
    return put_varint(p, value);
}

static inline size_t delimited_bytes(size_t size) { return 1 + varint_bytes(size) + size; }

static inline uint8_t *put_delimited(uint8_t *p, int field, const void *data, size_t size) {
    *p++ = (uint8_t)(field << 3 | WIRE_TYPE_LEN);
    p = put_varint(p, size);
    memcpy(p, data, size);
    return p + size;
}

#endif
