/* zlib-compatible CRC-32, five to ten times as fast as zlib on CPUs that support it. Does not depend on Python. */
#ifndef ROCINANTE_CHECKSUM_H
#define ROCINANTE_CHECKSUM_H

#include <stddef.h>
#include <stdint.h>

/* Returns whether the CPU has the required instructions. If not, `checksum` must not be called. */
int checksum_is_supported(void);

/* Returns the CRC-32 of `data`. `seed` is the CRC of the preceding data, or 0 to start a new checksum. */
uint32_t checksum(const uint8_t *data, size_t size, uint32_t seed);

#endif
