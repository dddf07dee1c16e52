/* Unaligned loads and stores of integers. The `_be` functions use big-endian order, as batches do; the others use host
   byte order. */
#ifndef ROCINANTE_BYTES_H
#define ROCINANTE_BYTES_H

#include <stdint.h>
#include <string.h>

#if !defined(__BYTE_ORDER__)
#error "the compiler does not define __BYTE_ORDER__"
#elif __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define SWAP_BE16(x) __builtin_bswap16(x)
#define SWAP_BE32(x) __builtin_bswap32(x)
#define SWAP_BE64(x) __builtin_bswap64(x)
#else
#define SWAP_BE16(x) (x)
#define SWAP_BE32(x) (x)
#define SWAP_BE64(x) (x)
#endif
#define SWAP_BE8(x) (x)

#define DEFINE_ACCESSORS(BITS)                                                                                         \
    static inline uint##BITS##_t load##BITS(const uint8_t *p) {                                                        \
        uint##BITS##_t value;                                                                                          \
        memcpy(&value, p, sizeof value);                                                                               \
        return value;                                                                                                  \
    }                                                                                                                  \
    static inline void store##BITS(uint8_t *p, uint##BITS##_t value) { memcpy(p, &value, sizeof value); }              \
    static inline uint##BITS##_t load_be##BITS(const uint8_t *p) {                                                     \
        return (uint##BITS##_t)SWAP_BE##BITS(load##BITS(p));                                                           \
    }                                                                                                                  \
    static inline void store_be##BITS(uint8_t *p, uint##BITS##_t value) {                                              \
        store##BITS(p, (uint##BITS##_t)SWAP_BE##BITS(value));                                                          \
    }

DEFINE_ACCESSORS(8)
DEFINE_ACCESSORS(16)
DEFINE_ACCESSORS(32)
DEFINE_ACCESSORS(64)

/* Loads a big-endian integer of 1, 2, 4 or 8 bytes. */
static inline uint64_t load_be(const uint8_t *p, unsigned width) {
    switch (width) {
    case 1:
        return p[0];
    case 2:
        return load_be16(p);
    case 4:
        return load_be32(p);
    default:
        return load_be64(p);
    }
}

static inline void store_be(uint8_t *p, unsigned width, uint64_t value) {
    switch (width) {
    case 1:
        p[0] = (uint8_t)value;
        break;
    case 2:
        store_be16(p, (uint16_t)value);
        break;
    case 4:
        store_be32(p, (uint32_t)value);
        break;
    default:
        store_be64(p, value);
    }
}

/* Returns the largest integer that fits in `width` bytes (0 to 8). */
static inline uint64_t max_for_width(unsigned width) {
    return width == 8 ? UINT64_MAX : (UINT64_C(1) << 8 * width) - 1;
}

#endif
