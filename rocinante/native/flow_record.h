/* The fields of fixed-width flow keys and values (docs/internals/flow-format.md). Does not depend on Python. */
#ifndef ROCINANTE_FLOW_RECORD_H
#define ROCINANTE_FLOW_RECORD_H

#include <stddef.h>

#include "bytes.h"

enum { KEY_V4_BYTES = 16, KEY_V6_BYTES = 40, NARROW_BYTES = 74, WIDE_BYTES = 110 };
enum { FAMILY_OFFSET = 2, PROTOCOL_OFFSET = 3 }; /* in a key */
enum {
    UPDATED_OFFSET = 8,
    MARK_OFFSET = 16,
    FLAGS_OFFSET = 20,
    STATE_OFFSET = 22,
    RESERVED_OFFSET = 23,
    COUNTERS_OFFSET = 24,
    BACKEND_OFFSET = 56,
};
enum {
    REVERSED = 0x1,
    SEEN_REPLY = 0x2,
    ASSURED = 0x4,
    NAT_SRC = 0x8,
    NAT_DST = 0x10,
    HAS_BACKEND = 0x20,
    HAS_REPLY = 0x40,
    BACKEND_V4 = 0x80,
    REPLY_V4 = 0x100,
    KNOWN_FLAGS = 0x1FF,
};
enum { TCP_STATE_MAX = 9 };

/* Returns the deadline of a value, or UINT64_MAX if it has none. */
static inline uint64_t get_deadline_ms(const uint8_t *value) { return load64(value) ? load_be64(value) : UINT64_MAX; }

static inline uint64_t get_updated_ms(const uint8_t *value) { return load_be64(value + UPDATED_OFFSET); }

static inline unsigned get_flags(const uint8_t *value) { return load_be16(value + FLAGS_OFFSET); }

static inline size_t get_address_bytes(size_t value_bytes) { return value_bytes == NARROW_BYTES ? 4 : 16; }

static inline int have_same_backend(const uint8_t *first, const uint8_t *second, size_t value_bytes) {
    return !((get_flags(first) ^ get_flags(second)) & (HAS_BACKEND | BACKEND_V4)) &&
           !memcmp(first + BACKEND_OFFSET, second + BACKEND_OFFSET, get_address_bytes(value_bytes) + 2);
}

/* Returns whether two values differ at most in their deadlines (tables/record_copies.py). */
static inline int are_copies(const uint8_t *first, const uint8_t *second, size_t value_bytes) {
    return !memcmp(first + UPDATED_OFFSET, second + UPDATED_OFFSET, value_bytes - UPDATED_OFFSET);
}

/* Converts an IPv4 key to the IPv6 key with IPv4-mapped addresses. */
static inline void map_ipv4_key(const uint8_t *key, uint8_t *mapped) {
    static const uint8_t prefix[12] = {[10] = 0xFF, [11] = 0xFF};
    memcpy(mapped, key, 4);
    mapped[FAMILY_OFFSET] = 6;
    memcpy(mapped + 4, prefix, sizeof prefix);
    memcpy(mapped + 16, key + 4, 4);
    memcpy(mapped + 20, prefix, sizeof prefix);
    memcpy(mapped + 32, key + 8, 8); /* the second address and both ports */
}

#endif
