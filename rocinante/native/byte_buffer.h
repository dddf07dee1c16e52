/* A growable byte buffer. */
#ifndef ROCINANTE_BYTE_BUFFER_H
#define ROCINANTE_BYTE_BUFFER_H

#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

typedef struct {
    uint8_t *data;
    size_t used, capacity;
} byte_buffer;

/* Appends `size` uninitialized bytes. Returns a pointer to them, or NULL if out of memory. */
static inline uint8_t *byte_buffer_extend(byte_buffer *buffer, size_t size) {
    size_t used = buffer->used + size;
    if (used > buffer->capacity) {
        size_t capacity = used + used / 2 + 256;
        uint8_t *data = realloc(buffer->data, capacity);
        if (!data) return NULL;
        buffer->data = data;
        buffer->capacity = capacity;
    }
    uint8_t *dst = buffer->data + buffer->used;
    buffer->used = used;
    return dst;
}

#endif
