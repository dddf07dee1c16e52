/* Encodes etcd's KeyValue message. */
#ifndef ROCINANTE_KEY_VALUE_H
#define ROCINANTE_KEY_VALUE_H

#include "protobuf.h"

/* Field numbers. */
enum { KEY = 1, CREATE_REVISION, MOD_REVISION, VERSION, VALUE, LEASE };

typedef struct {
    const char *key, *value;
    size_t key_bytes, value_bytes;
    uint64_t fields[LEASE + 1]; /* the integer fields, indexed by field number */
} key_value;

static inline size_t key_value_bytes(const key_value *kv) {
    size_t size = delimited_bytes(kv->key_bytes) + (kv->value_bytes ? delimited_bytes(kv->value_bytes) : 0);
    for (int field = CREATE_REVISION; field <= LEASE; field++)
        if (field != VALUE && kv->fields[field]) size += 1 + varint_bytes(kv->fields[field]);
    return size;
}

static inline uint8_t *put_key_value(uint8_t *p, const key_value *kv) {
    p = put_delimited(p, KEY, kv->key, kv->key_bytes);
    for (int field = CREATE_REVISION; field <= VERSION; field++) p = put_varint_field(p, field, kv->fields[field]);
    if (kv->value_bytes) p = put_delimited(p, VALUE, kv->value, kv->value_bytes);
    return put_varint_field(p, LEASE, kv->fields[LEASE]);
}

#endif
