/* Decodes and encodes the entry updates of HAProxy's peers protocol. `fallback/stick_updates.py` is the reference.

   An update is the frame `class | type | varint length | [u32 ID] | [u32 TTL] | key | data`. */
#include "glue.h"

#include "byte_buffer.h"
#include "bytes.h"

enum {
    CLASS_STICK_TABLE = 10,
    UPDATE = 0x80,
    INCREMENTAL_UPDATE = 0x81,
    TIMED_UPDATE = 0x85,
    INCREMENTAL_TIMED_UPDATE = 0x86,
    SINGLE_BYTE_LIMIT = 0xF0,
    VARINT_BYTES_MAX = 10,
    KEY_BYTES_IN_ERROR = 64,
    CLEARED_TTL_MS = 1,
    ITEMS_MAX = 65536, /* the total size of this many items fits in 32 bits */
};
enum { FIELD_RATE_AGE = 'r', FIELD_SERVER_NAME = 's' }; /* any other field is a plain number */
/* Must match agents/haproxy/entry_store.py. */
enum { SLOT_LENGTH = 20, SLOT_DATA = 22, CLEARED_LENGTH = 0xFFFF };

typedef struct {
    const uint8_t *start, *end;
} span;

typedef struct {
    size_t key_bytes;
    int has_string_key;
    span fields;
} entry_format;

static int fail(const char *message) {
    PyErr_SetString(PyExc_ValueError, message);
    return 0;
}

static size_t span_size(span bytes) { return (size_t)(bytes.end - bytes.start); }

static PyObject *span_to_bytes(span bytes) {
    return PyBytes_FromStringAndSize((const char *)bytes.start, (Py_ssize_t)span_size(bytes));
}

/* Converts a bytes object to a span, for the "O&" format. Returns 0 with an exception set on failure. */
static int parse_span(PyObject *object, void *result) {
    char *data;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(object, &data, &size) < 0) return 0;
    *(span *)result = (span){(const uint8_t *)data, (const uint8_t *)data + size};
    return 1;
}

/* Converts an `EntryFormat` tuple, for the "O&" format. Returns 0 with an exception set on failure. */
static int parse_format(PyObject *object, void *result) {
    entry_format *format = result;
    unsigned short key_bytes;
    if (!PyTuple_Check(object)) return fail("the entry format must be a tuple");
    if (!PyArg_ParseTuple(object, "HpO&", &key_bytes, &format->has_string_key, parse_span, &format->fields)) return 0;
    format->key_bytes = key_bytes;
    return 1;
}

/* --- reading: each function consumes the start of `input`, and returns 0 if it is truncated or invalid */

static int read_varint(span *input, uint64_t *number) {
    if (input->start == input->end) return 0;
    *number = *input->start++;
    if (*number < SINGLE_BYTE_LIMIT) return 1;
    for (unsigned shift = 4; input->start < input->end; shift += 7) {
        uint64_t byte = *input->start++;
        if (byte >> 1 >> (63 - shift) || __builtin_add_overflow(*number, byte << shift, number)) return 0;
        if (byte < 0x80) return 1;
    }
    return 0;
}

static int read_span(span *input, uint64_t size, span *bytes) {
    if (size > span_size(*input)) return 0;
    *bytes = (span){input->start, input->start + size};
    input->start = bytes->end;
    return 1;
}

static int read_u32(span *input, uint32_t *number) {
    span bytes;
    if (!read_span(input, 4, &bytes)) return 0;
    *number = load_be32(bytes.start);
    return 1;
}

/* Reads one field of entry data. `name` is empty unless the field is a server name. */
static int read_field(span *input, uint8_t field, uint64_t *number, span *name) {
    return read_varint(input, number) && read_span(input, field == FIELD_SERVER_NAME ? *number : 0, name);
}

/* --- writing: each function appends to `output`, and returns 0 with an exception set on failure */

static int write_bytes(byte_buffer *output, const void *data, size_t size) {
    if (!size) return 1;
    uint8_t *dst = byte_buffer_extend(output, size);
    if (dst)
        memcpy(dst, data, size);
    else
        PyErr_NoMemory();
    return dst != NULL;
}

static int write_varint(byte_buffer *output, uint64_t number) {
    uint8_t encoded[VARINT_BYTES_MAX];
    size_t size = 0;
    if (number >= SINGLE_BYTE_LIMIT) {
        encoded[size++] = (uint8_t)(number | SINGLE_BYTE_LIMIT);
        for (number = (number - SINGLE_BYTE_LIMIT) >> 4; number >= 0x80; number = (number - 0x80) >> 7)
            encoded[size++] = (uint8_t)(number | 0x80);
    }
    encoded[size++] = (uint8_t)number;
    return write_bytes(output, encoded, size);
}

static int write_u32(byte_buffer *output, uint32_t number) {
    uint8_t encoded[4];
    store_be32(encoded, number);
    return write_bytes(output, encoded, sizeof encoded);
}

/* Appends `server_names[name]`. */
static int write_server_name(byte_buffer *output, PyObject *server_names, span name) {
    PyObject *key = span_to_bytes(name), *field = key ? PyObject_GetItem(server_names, key) : NULL;
    span bytes;
    int ok = field && parse_span(field, &bytes) && write_bytes(output, bytes.start, span_size(bytes));
    Py_XDECREF(key);
    Py_XDECREF(field);
    return ok;
}

/* Consumes the known fields of entry data and appends them, with the server name translated and `age_ms` added to the
   age of each rate. */
static int write_data(byte_buffer *output, span *data, span fields, PyObject *server_names, uint64_t age_ms) {
    const uint8_t *unwritten = data->start;
    for (const uint8_t *field = fields.start; field < fields.end; field++) {
        const uint8_t *start = data->start;
        uint64_t number;
        span name;
        if (!read_field(data, *field, &number, &name)) return fail("data is truncated");
        if (!span_size(name) && !(*field == FIELD_RATE_AGE && age_ms)) continue;
        if (!write_bytes(output, unwritten, (size_t)(start - unwritten))) return 0;
        if (!(span_size(name) ? write_server_name(output, server_names, name)
                              : write_varint(output, (uint32_t)(number + age_ms))))
            return 0;
        unwritten = data->start;
    }
    return write_bytes(output, unwritten, (size_t)(data->start - unwritten));
}

static PyObject *buffer_to_bytes(const byte_buffer *buffer) {
    return PyBytes_FromStringAndSize((const char *)buffer->data, (Py_ssize_t)buffer->used);
}

/* --- decode_stick_updates */

enum { KEY_LENGTHS, KEYS, DATA_LENGTHS, DATA, TTLS, COLUMNS };

typedef struct {
    entry_format format;
    PyObject *server_names;
    uint32_t update_id;
    int64_t first_explicit_id; /* -1 if there has been none */
    Py_ssize_t count;
    byte_buffer columns[COLUMNS];
} update_decoder;

/* Consumes the key of an update. Returns 0 with an exception set on failure. */
static int decode_key(const entry_format *format, span *body, span *key) {
    uint64_t size = format->key_bytes;
    if ((format->has_string_key && !read_varint(body, &size)) || !read_span(body, size, key))
        return fail("truncated update");
    if (!format->has_string_key || (size < format->key_bytes && !memchr(key->start, 0, size))) return 1;
    if (size > KEY_BYTES_IN_ERROR) key->end = key->start + KEY_BYTES_IN_ERROR;
    PyObject *shown = span_to_bytes(*key);
    if (shown) PyErr_Format(PyExc_ValueError, "invalid key %R", shown);
    Py_XDECREF(shown);
    return 0;
}

/* Appends the TTL of the next entry, or -1. The column stays empty until the first timed update. */
static int write_ttl(update_decoder *decoder, int64_t ttl_ms) {
    static const int64_t no_ttl = -1;
    byte_buffer *column = &decoder->columns[TTLS];
    if (ttl_ms < 0 && !column->used) return 1;
    while (column->used / sizeof no_ttl < (size_t)decoder->count)
        if (!write_bytes(column, &no_ttl, sizeof no_ttl)) return 0;
    return write_bytes(column, &ttl_ms, sizeof ttl_ms);
}

static int write_length(byte_buffer *output, size_t size) {
    uint16_t length = (uint16_t)size;
    return size < CLEARED_LENGTH ? write_bytes(output, &length, sizeof length) : fail("entry is too large");
}

/* Appends the entry in the body of an update to the columns. Returns 0 with an exception set on failure. */
static int decode_update(update_decoder *decoder, uint8_t type, span body) {
    int has_id = type == UPDATE || type == TIMED_UPDATE, is_timed = type >= TIMED_UPDATE;
    byte_buffer *columns = decoder->columns;
    size_t data_start = columns[DATA].used;
    uint32_t ttl_ms = 0;
    span key;
    decoder->update_id++;
    if ((has_id && !read_u32(&body, &decoder->update_id)) || (is_timed && !read_u32(&body, &ttl_ms)))
        return fail("truncated update");
    if (has_id && decoder->first_explicit_id < 0) decoder->first_explicit_id = decoder->update_id;
    return decode_key(&decoder->format, &body, &key) && write_length(&columns[KEY_LENGTHS], span_size(key)) &&
           write_bytes(&columns[KEYS], key.start, span_size(key)) &&
           write_data(&columns[DATA], &body, decoder->format.fields, decoder->server_names, 0) &&
           write_length(&columns[DATA_LENGTHS], columns[DATA].used - data_start) &&
           write_ttl(decoder, is_timed ? (int64_t)ttl_ms : -1);
}

static int is_update(uint8_t class, uint8_t type) {
    return class == CLASS_STICK_TABLE &&
           (type == UPDATE || type == INCREMENTAL_UPDATE || type == TIMED_UPDATE || type == INCREMENTAL_TIMED_UPDATE);
}

static PyObject *decode_stick_updates(PyObject *module, PyObject *args) {
    (void)module;
    update_decoder decoder = {.first_explicit_id = -1};
    span data;
    Py_ssize_t offset, frame_bytes_max, entries_max, bytes_max;
    if (!PyArg_ParseTuple(
            args, "O&n(nnn)O&IO", parse_span, &data, &offset, &frame_bytes_max, &entries_max, &bytes_max, parse_format,
            &decoder.format, &decoder.update_id, &decoder.server_names))
        return NULL;
    byte_buffer *columns = decoder.columns;
    int ok = (size_t)offset <= span_size(data) || fail("offset is out of range");
    for (; ok && span_size(data) - (size_t)offset > 2; decoder.count++) {
        if (decoder.count >= entries_max || columns[KEYS].used + columns[DATA].used >= (size_t)bytes_max) break;
        const uint8_t *frame = data.start + offset;
        span rest = {frame + 2, data.end}, body;
        uint64_t size;
        if (!is_update(frame[0], frame[1]) || !read_varint(&rest, &size) || size > (uint64_t)frame_bytes_max ||
            !read_span(&rest, size, &body))
            break;
        ok = decode_update(&decoder, frame[1], body);
        offset = body.end - data.start;
    }
    PyObject *packed = ok ? PyTuple_New(COLUMNS) : NULL;
    for (int i = 0; i < COLUMNS; i++) {
        PyObject *column = packed ? buffer_to_bytes(&columns[i]) : NULL;
        free(columns[i].data);
        if (column && PyTuple_SetItem(packed, i, column) == 0) continue;
        Py_XDECREF(packed);
        packed = NULL;
    }
    if (!packed) return NULL;
    return Py_BuildValue("(nILN)", offset, decoder.update_id, (long long)decoder.first_explicit_id, packed);
}

/* --- encode_stick_updates */

typedef struct {
    entry_format format;
    PyObject *server_names;
    uint32_t update_id;
    unsigned long long newest_deadline_ms, expire_ms, rate_aging_threshold_ms;
    byte_buffer body, frames;
} update_encoder;

static int write_cleared_data(byte_buffer *output, span fields, PyObject *server_names) {
    span no_name = {fields.start, fields.start};
    for (const uint8_t *field = fields.start; field < fields.end; field++)
        if (!(*field == FIELD_SERVER_NAME ? write_server_name(output, server_names, no_name) : write_varint(output, 0)))
            return 0;
    return 1;
}

static int write_key(byte_buffer *output, const entry_format *format, span padded) {
    if (!format->has_string_key) return write_bytes(output, padded.start, format->key_bytes);
    const uint8_t *padding = memchr(padded.start, 0, span_size(padded));
    size_t size = padding ? (size_t)(padding - padded.start) : span_size(padded);
    return write_varint(output, size) && write_bytes(output, padded.start, size);
}

/* Appends the update for one key and its slot to `frames`. Returns 0 with an exception set on failure. */
static int encode_update(update_encoder *encoder, span key, span slot) {
    uint64_t deadline_ms = load_be64(slot.start);
    uint64_t age_ms = encoder->newest_deadline_ms > deadline_ms ? encoder->newest_deadline_ms - deadline_ms : 0;
    uint64_t ttl_ms = encoder->expire_ms > age_ms ? encoder->expire_ms - age_ms : 0;
    uint16_t length = load_be16(slot.start + SLOT_LENGTH);
    int is_cleared = length == CLEARED_LENGTH;
    span rest = {slot.start + SLOT_DATA, slot.end}, data;
    if (!read_span(&rest, is_cleared ? 0 : length, &data)) return fail("data is truncated");
    if (is_cleared) ttl_ms = CLEARED_TTL_MS;
    if (age_ms < encoder->rate_aging_threshold_ms) age_ms = 0;

    byte_buffer *body = &encoder->body, *frames = &encoder->frames;
    span fields = encoder->format.fields;
    const uint8_t header[] = {CLASS_STICK_TABLE, encoder->expire_ms ? TIMED_UPDATE : UPDATE};
    body->used = 0;
    return write_u32(body, encoder->update_id++) &&
           (!encoder->expire_ms || write_u32(body, ttl_ms < UINT32_MAX ? (uint32_t)ttl_ms : UINT32_MAX)) &&
           write_key(body, &encoder->format, key) &&
           (is_cleared ? write_cleared_data(body, fields, encoder->server_names)
                       : write_data(body, &data, fields, encoder->server_names, age_ms)) &&
           write_bytes(frames, header, sizeof header) && write_varint(frames, body->used) &&
           write_bytes(frames, body->data, body->used);
}

static PyObject *encode_stick_updates(PyObject *module, PyObject *args) {
    (void)module;
    update_encoder encoder = {0};
    span keys, slots;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(
            args, "O&O&nO&IOKKK", parse_span, &keys, parse_span, &slots, &count, parse_format, &encoder.format,
            &encoder.update_id, &encoder.server_names, &encoder.newest_deadline_ms, &encoder.expire_ms,
            &encoder.rate_aging_threshold_ms))
        return NULL;
    size_t key_width = count > 0 ? span_size(keys) / (size_t)count : 0;
    size_t slot_width = count > 0 ? span_size(slots) / (size_t)count : 0;
    int ok = (slot_width >= SLOT_DATA && (encoder.format.has_string_key || key_width >= encoder.format.key_bytes)) ||
             fail("expected one key and one slot per entry");
    for (span key, slot; ok && count; count--)
        ok = read_span(&keys, key_width, &key) && read_span(&slots, slot_width, &slot) &&
             encode_update(&encoder, key, slot);
    PyObject *frames = ok ? buffer_to_bytes(&encoder.frames) : NULL;
    free(encoder.body.data);
    free(encoder.frames.data);
    return frames;
}

/* --- find_invalid_stick_data */

static int is_valid_data(span data, span fields) {
    uint64_t number;
    span name;
    for (const uint8_t *field = fields.start; field < fields.end; field++)
        if (!read_field(&data, *field, &number, &name)) return 0;
    return !span_size(data);
}

static PyObject *find_invalid_stick_data(PyObject *module, PyObject *args) {
    (void)module;
    span lengths, joined, data;
    entry_format format;
    if (!PyArg_ParseTuple(args, "O&O&O&", parse_span, &lengths, parse_span, &joined, parse_format, &format))
        return NULL;
    PyObject *invalid = PyList_New(0);
    int ok = invalid != NULL;
    for (size_t i = 0; ok && i < span_size(lengths) / 2; i++) {
        if (!read_span(&joined, load16(lengths.start + 2 * i), &data)) {
            ok = fail("the lengths exceed the data");
        } else if (!is_valid_data(data, format.fields)) {
            PyObject *position = PyLong_FromSize_t(i);
            ok = position && PyList_Append(invalid, position) == 0;
            Py_XDECREF(position);
        }
    }
    if (ok) return invalid;
    Py_XDECREF(invalid);
    return NULL;
}

/* --- has_duplicates */

static uint64_t hash_span(span bytes, uint64_t seed) {
    uint64_t hash = seed + span_size(bytes);
    do {
        uint64_t word = 0;
        for (int i = 0; i < 8 && bytes.start < bytes.end; i++) word = word << 8 | *bytes.start++;
        hash = (hash ^ word) * (seed | 1);
        hash = (hash ^ hash >> 32) * UINT64_C(0x9E3779B97F4A7C15);
        hash ^= hash >> 32;
    } while (bytes.start < bytes.end);
    return hash;
}

/* Returns whether two of the `count` items are equal. `buckets` is a zeroed hash table of item numbers plus one, and
   `starts` holds the offset of each item in `joined`, followed by the end of the last. */
static int find_duplicate(
    const uint8_t *joined, const uint32_t *starts, uint32_t count, uint32_t *buckets, size_t mask, uint64_t seed) {
    for (uint32_t i = 0; i < count; i++) {
        span item = {joined + starts[i], joined + starts[i + 1]};
        size_t bucket = hash_span(item, seed) & mask;
        for (uint32_t other; (other = buckets[bucket]); bucket = (bucket + 1) & mask)
            if (starts[other] - starts[other - 1] == span_size(item) &&
                !memcmp(joined + starts[other - 1], item.start, span_size(item)))
                return 1;
        buckets[bucket] = i + 1;
    }
    return 0;
}

static PyObject *has_duplicates(PyObject *module, PyObject *args) {
    (void)module;
    span lengths, joined;
    unsigned long long seed;
    if (!PyArg_ParseTuple(args, "O&O&K", parse_span, &lengths, parse_span, &joined, &seed)) return NULL;
    size_t count = span_size(lengths) / 2, bucket_count = 1;
    if (count > ITEMS_MAX) return PyErr_Format(PyExc_ValueError, "expected at most %d items", ITEMS_MAX);
    while (bucket_count < 4 * count) bucket_count *= 2;
    uint32_t *starts = calloc(count + 1 + bucket_count, sizeof *starts);
    if (!starts) return PyErr_NoMemory();
    for (size_t i = 0; i < count; i++) starts[i + 1] = starts[i] + load16(lengths.start + 2 * i);
    PyObject *result = NULL;
    if (starts[count] <= span_size(joined) || fail("the lengths exceed the data"))
        result = PyBool_FromLong(
            find_duplicate(joined.start, starts, (uint32_t)count, starts + count + 1, bucket_count - 1, seed));
    free(starts);
    return result;
}

PyMethodDef stick_update_methods[] = {
    {"decode_stick_updates", decode_stick_updates, METH_VARARGS, NULL},
    {"encode_stick_updates", encode_stick_updates, METH_VARARGS, NULL},
    {"find_invalid_stick_data", find_invalid_stick_data, METH_VARARGS, NULL},
    {"has_duplicates", has_duplicates, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
