#include "checksum.h"

/* Treats each 16-byte lane as a polynomial and folds it forward by carry-less multiplication, four lanes at a time
   (Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction", 2009). All values are
   bit-reflected. */

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>

#define TARGET_PCLMUL __attribute__((target("pclmul,sse4.1")))
enum { LANES = 4, LANE_BYTES = 16, BLOCK_BYTES = LANES * LANE_BYTES };

int checksum_is_supported(void) {
    __builtin_cpu_init();
    return __builtin_cpu_supports("pclmul") && __builtin_cpu_supports("sse4.1");
}

/* Updates a CRC with a short input, one nibble at a time. */
static uint32_t update_bytewise(const uint8_t *data, size_t size, uint32_t crc) {
    static const uint32_t nibble_table[16] = {
        0x00000000, 0x1db71064, 0x3b6e20c8, 0x26d930ac, 0x76dc4190, 0x6b6b51f4, 0x4db26158, 0x5005713c,
        0xedb88320, 0xf00f9344, 0xd6d6a3e8, 0xcb61b38c, 0x9b64c2b0, 0x86d3d2d4, 0xa00ae278, 0xbdbdf21c};
    for (; size; size--) {
        crc ^= *data++;
        crc = nibble_table[crc & 15] ^ (crc >> 4);
        crc = nibble_table[crc & 15] ^ (crc >> 4);
    }
    return crc;
}

TARGET_PCLMUL static inline __m128i load_lane(const uint8_t *data) {
    return _mm_loadu_si128((const __m128i *)(const void *)data);
}

/* Folds `acc` forward by the distance that `multiplier` encodes, and adds the `data` at that position. */
TARGET_PCLMUL static inline __m128i fold(__m128i acc, __m128i multiplier, __m128i data) {
    __m128i low = _mm_clmulepi64_si128(acc, multiplier, 0x00), high = _mm_clmulepi64_si128(acc, multiplier, 0x11);
    return _mm_xor_si128(data, _mm_xor_si128(low, high));
}

/* Reduces 16 bytes to the 32-bit remainder (Barrett reduction). */
TARGET_PCLMUL static uint32_t reduce(__m128i acc) {
    const __m128i low_mask = _mm_setr_epi32(-1, 0, -1, 0);
    __m128i multiplier = _mm_set_epi64x(0, 0xccaa009e);
    acc = _mm_xor_si128(_mm_srli_si128(acc, 8), _mm_clmulepi64_si128(acc, multiplier, 0x00));
    multiplier = _mm_set_epi64x(0, 0x163cd6124);
    acc = _mm_xor_si128(_mm_srli_si128(acc, 4), _mm_clmulepi64_si128(_mm_and_si128(acc, low_mask), multiplier, 0x00));
    multiplier = _mm_set_epi64x(0x1f7011641, 0x1db710641);
    __m128i quotient = _mm_and_si128(_mm_clmulepi64_si128(_mm_and_si128(acc, low_mask), multiplier, 0x10), low_mask);
    return (uint32_t)_mm_extract_epi32(_mm_xor_si128(acc, _mm_clmulepi64_si128(quotient, multiplier, 0x00)), 1);
}

TARGET_PCLMUL uint32_t checksum(const uint8_t *data, size_t size, uint32_t seed) {
    if (size < BLOCK_BYTES) return ~update_bytewise(data, size, ~seed);
    const __m128i block_multiplier = _mm_set_epi64x(0x1c6e41596, 0x154442bd4),
    lane_multiplier = _mm_set_epi64x(0xccaa009e, 0x1751997d0);
    __m128i lanes[LANES];
    for (int i = 0; i < LANES; i++) lanes[i] = load_lane(data + i * LANE_BYTES);
    lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi32_si128((int)~seed));
    for (data += BLOCK_BYTES, size -= BLOCK_BYTES; size >= BLOCK_BYTES; data += BLOCK_BYTES, size -= BLOCK_BYTES)
        for (int i = 0; i < LANES; i++) lanes[i] = fold(lanes[i], block_multiplier, load_lane(data + i * LANE_BYTES));
    __m128i acc = lanes[0];
    for (int i = 1; i < LANES; i++) acc = fold(acc, lane_multiplier, lanes[i]);
    for (; size >= LANE_BYTES; data += LANE_BYTES, size -= LANE_BYTES)
        acc = fold(acc, lane_multiplier, load_lane(data));
    return ~update_bytewise(data, size, reduce(acc));
}

#else

int checksum_is_supported(void) { return 0; }

uint32_t checksum(const uint8_t *data, size_t size, uint32_t seed) {
    (void)data, (void)size;
    return seed;
}

#endif
