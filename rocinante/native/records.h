/* Layout of the on-disk key records, which `state/kv/disk_layout.py` describes. A position identifies a change: its main
   revision (uint64), and its sub revision (uint32), which counts the changes within the main revision. */
#ifndef ROCINANTE_RECORDS_H
#define ROCINANTE_RECORDS_H

#include "bytes.h"

enum {
    POSITION_BYTES = 12,
    VERSION_META_BYTES = 28,     /* value of a "k" record */
    RECORD_HEADER_BYTES = 38,    /* fixed part of an "r" record, before the key */
    KEY_SIZE_OFFSET = 36,        /* offset of the key's length in an "r" record */
    GC_RECORD_HEADER_BYTES = 13, /* fixed part of a "g" record, before the key */
};

static inline uint8_t *put_position(uint8_t *dst, uint64_t main_rev, uint32_t sub_rev) {
    store_be64(dst, main_rev);
    store_be32(dst + 8, sub_rev);
    return dst + POSITION_BYTES;
}

#endif
