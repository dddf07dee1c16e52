/* CRC-32C (Castagnoli), which etcd uses to compare the data of its members. Does not depend on Python. */
#ifndef ROCINANTE_CRC32C_H
#define ROCINANTE_CRC32C_H

#include <stddef.h>
#include <stdint.h>

/* Detects CPU support and builds the lookup tables. Must be called before `crc32c`. */
void crc32c_init(void);

/* Returns the CRC-32C of `data`. `seed` is the CRC of the preceding data, or 0 to start a new checksum. */
uint32_t crc32c(const uint8_t *data, size_t size, uint32_t seed);

#endif
