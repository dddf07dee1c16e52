#include "crc32c.h"

#include <string.h>

#if defined(__x86_64__) && defined(__GNUC__)
/* Updates a CRC with 8-byte words, using the CRC32 instruction. Returns a pointer past the last word. */
__attribute__((target("sse4.2"))) static const uint8_t *update_sse42(const uint8_t *data, size_t words, uint32_t *crc) {
    uint64_t acc = *crc;
    for (; words; words--, data += 8) {
        uint64_t word;
        memcpy(&word, data, sizeof word);
        acc = __builtin_ia32_crc32di(acc, word);
    }
    *crc = (uint32_t)acc;
    return data;
}

static int cpu_has_sse42(void) {
    __builtin_cpu_init();
    return __builtin_cpu_supports("sse4.2");
}
#else
static const uint8_t *update_sse42(const uint8_t *data, size_t words, uint32_t *crc) {
    (void)words, (void)crc;
    return data;
}

static int cpu_has_sse42(void) { return 0; }
#endif

static int use_sse42;

/* Slicing-by-8: one table for each byte of a word (Kounavis and Berry, "A Systematic Approach to Building High
   Performance Software-based CRC Generators", 2005). */
static uint32_t tables[8][256];

void crc32c_init(void) {
    use_sse42 = cpu_has_sse42();
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0x82f63b78 : 0);
        tables[0][byte] = crc;
    }
    for (int table = 1; table < 8; table++)
        for (int byte = 0; byte < 256; byte++) {
            uint32_t previous = tables[table - 1][byte];
            tables[table][byte] = previous >> 8 ^ tables[0][previous & 255];
        }
}

uint32_t crc32c(const uint8_t *data, size_t size, uint32_t seed) {
    uint32_t crc = ~seed;
    if (use_sse42) {
        data = update_sse42(data, size / 8, &crc);
        size %= 8;
    }
    for (; size >= 8; data += 8, size -= 8) {
        uint32_t low = crc ^ (data[0] | (uint32_t)data[1] << 8 | (uint32_t)data[2] << 16 | (uint32_t)data[3] << 24);
        crc = tables[7][low & 255] ^ tables[6][low >> 8 & 255] ^ tables[5][low >> 16 & 255] ^ tables[4][low >> 24] ^
              tables[3][data[4]] ^ tables[2][data[5]] ^ tables[1][data[6]] ^ tables[0][data[7]];
    }
    for (; size; size--) crc = crc >> 8 ^ tables[0][(crc ^ *data++) & 255];
    return ~crc;
}
