/* The messages of `Flow.Write`; see `server/api/grpc/flow_writes/`. Only the usual form of a request is parsed here.
   Any other, including every invalid one, is left to the protobuf library and the general handlers. */
#include "glue.h"

#include "bytes.h"
#include "flow_objects.h"
#include "flow_requests.h"
#include "packed.h"
#include "protobuf.h"

/* Protobuf tags */
enum { SESSION_TAG = 0x09, SEQ_TAG = 0x11, ACK_TAG = 0x19, TIMEOUT_TAG = 0x20, UPDATE_TAG = 0x2A, DELETE_TAG = 0x32 };
enum { BATCH_TAG = 0x0A, FLOWS_TAG = 0x12, TUPLES_TAG = 0x0A, KEYS_TAG = 0x12, RESPONSE_SEQ_TAG = 0x09 };
enum { MESSAGE_BYTES_MAX = 32768, OPTIONS_BYTES_MAX = 512 };
enum { PROTOCOL_ICMP = 1, PROTOCOL_ICMPV6 = 58 };

typedef struct {
    const uint8_t *next, *end;
} reader;

static size_t remaining(const reader *input) { return (size_t)(input->end - input->next); }

static int take_tag(reader *input, uint8_t tag) {
    if (!remaining(input) || *input->next != tag) return 0;
    input->next++;
    return 1;
}

/* Reads an optional fixed64 field. A truncated one is not consumed, so the message is rejected later. */
static uint64_t take_fixed64(reader *input, uint8_t tag) {
    if (remaining(input) < 9 || !take_tag(input, tag)) return 0;
    input->next += 8;
    return __builtin_bswap64(load_be64(input->next - 8));
}

/* Reads a varint of at most 28 bits. Returns 0 if there is none. */
static int take_varint(reader *input, size_t *value) {
    *value = 0;
    for (unsigned shift = 0; shift < 28 && remaining(input); shift += 7) {
        uint8_t byte = *input->next++;
        *value |= (size_t)(byte & 0x7F) << shift;
        if (byte < 0x80) return 1;
    }
    return 0;
}

/* Reads the length and the content of a length-delimited field. Returns NULL if it is truncated. */
static const uint8_t *take_delimited(reader *input, size_t *size) {
    if (!take_varint(input, size) || *size > remaining(input)) return NULL;
    input->next += *size;
    return input->next - *size;
}

/* The following functions that return an object return NULL if the request is unusual, or with an exception set. */

static PyObject *copy_valid_batch(const uint8_t *batch, size_t size, int *lane) {
    uint32_t count;
    const record_layout *layout = fixed_parse(batch, size, &count);
    if (!layout || !count || fixed_find_invalid(layout, batch + HEADER_BYTES, count) != count) return NULL;
    if (layout->key_bytes == KEY_V6_BYTES && fixed_may_be_mapped(batch + HEADER_BYTES)) return NULL;
    *lane = layout->key_bytes == KEY_V4_BYTES ? UPDATE_V4 : UPDATE_V6;
    return PyBytes_FromStringAndSize((const char *)batch, (Py_ssize_t)size);
}

static PyObject *take_batch(reader *input, int *lane) {
    size_t size;
    const uint8_t *batch = take_tag(input, BATCH_TAG) ? take_delimited(input, &size) : NULL;
    return batch ? copy_valid_batch(batch, size, lane) : NULL;
}

/* Converts `flows` to a batch, which must also be within the size limit of a message. */
static PyObject *take_objects(reader *input, int *lane) {
    uint8_t batch[MESSAGE_BYTES_MAX + KEY_V6_BYTES + WIDE_BYTES];
    size_t batch_bytes = HEADER_BYTES;
    uint32_t count = 0;
    memcpy(batch, "RFB1\1\0\0\0", BATCH_COUNT_OFFSET);
    for (; take_tag(input, FLOWS_TAG); count++) {
        size_t size;
        const uint8_t *message = take_delimited(input, &size);
        int kind = message ? convert_flow_object(message, size, batch + batch_bytes) : 0;
        if (!kind || (count && kind != batch[BATCH_KIND_OFFSET])) return NULL;
        batch[BATCH_KIND_OFFSET] = (uint8_t)kind;
        batch_bytes += kind == BATCH_V4 ? KEY_V4_BYTES + NARROW_BYTES : KEY_V6_BYTES + WIDE_BYTES;
        if (batch_bytes > MESSAGE_BYTES_MAX) return NULL;
    }
    store_be32(batch + BATCH_COUNT_OFFSET, count);
    return copy_valid_batch(batch, batch_bytes, lane);
}

/* Returns whether a key passes `check_key` (flows/key.py) and has no IPv4-mapped addresses. */
static int is_plain_key(const uint8_t *key, size_t key_bytes) {
    int is_ipv4 = key_bytes == KEY_V4_BYTES;
    size_t address_bytes = is_ipv4 ? 4 : 16;
    if (key[FAMILY_OFFSET] != (is_ipv4 ? 4 : 6) || (!is_ipv4 && fixed_may_be_mapped(key))) return 0;
    int address_order = memcmp(key + 4, key + 4 + address_bytes, address_bytes);
    int port_order = memcmp(key + key_bytes - 4, key + key_bytes - 2, 2);
    if (port_order && (key[PROTOCOL_OFFSET] == PROTOCOL_ICMP || key[PROTOCOL_OFFSET] == PROTOCOL_ICMPV6)) return 0;
    return (address_order ? address_order : port_order) <= 0;
}

/* Converts keys of one length to `u32 count | (u8 length | key)...`. */
static PyObject *take_keys(reader *input, int *lane) {
    const uint8_t *first = input->next;
    size_t key_bytes = remaining(input) > 1 ? first[1] : 0;
    size_t count = 0;
    if (key_bytes != KEY_V4_BYTES && key_bytes != KEY_V6_BYTES) return NULL;
    for (; take_tag(input, KEYS_TAG); count++, input->next += 1 + key_bytes)
        if (remaining(input) <= key_bytes || *input->next != key_bytes || !is_plain_key(input->next + 1, key_bytes))
            return NULL;
    PyObject *keys = count ? PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(4 + count * (1 + key_bytes))) : NULL;
    if (!keys) return NULL;
    uint8_t *dst = (uint8_t *)PyBytes_AsString(keys);
    store_be32(dst, (uint32_t)count);
    for (size_t i = 0; i < count; i++)
        memcpy(dst + 4 + i * (1 + key_bytes), first + i * (2 + key_bytes) + 1, 1 + key_bytes);
    *lane = key_bytes == KEY_V4_BYTES ? DELETE_V4 : DELETE_V6;
    return keys;
}

/* Like `take_keys`, for `tuples`. */
static PyObject *take_tuples(reader *input, int *lane) {
    uint8_t keys[MESSAGE_BYTES_MAX + 1 + KEY_V6_BYTES];
    size_t keys_bytes = 4, key_bytes = 0;
    uint32_t count = 0;
    for (; take_tag(input, TUPLES_TAG); count++) {
        size_t size;
        const uint8_t *message = take_delimited(input, &size);
        uint8_t *key = keys + keys_bytes + 1;
        size_t length = message ? convert_flow_tuple(message, size, key) : 0;
        if (!length || (count && length != key_bytes) || !is_plain_key(key, length)) return NULL;
        key[-1] = (uint8_t)length;
        key_bytes = length;
        keys_bytes += 1 + length;
        if (keys_bytes > MESSAGE_BYTES_MAX) return NULL;
    }
    store_be32(keys, count);
    *lane = key_bytes == KEY_V4_BYTES ? DELETE_V4 : DELETE_V6;
    return PyBytes_FromStringAndSize((const char *)keys, (Py_ssize_t)keys_bytes);
}

static PyObject *parse_request(reader input) {
    unsigned long long session = take_fixed64(&input, SESSION_TAG);
    unsigned long long seq = take_fixed64(&input, SEQ_TAG);
    unsigned long long ack = take_fixed64(&input, ACK_TAG);
    size_t timeout_ms = 0;
    size_t size;
    if (!session || !seq || ack > seq) return NULL;
    if (take_tag(&input, TIMEOUT_TAG) && !take_varint(&input, &timeout_ms)) return NULL;
    int is_update = take_tag(&input, UPDATE_TAG);
    if (!is_update && !take_tag(&input, DELETE_TAG)) return NULL;
    if (!take_varint(&input, &size) || !size || size != remaining(&input)) return NULL;
    int lane = 0;
    int has_objects = *input.next == (is_update ? FLOWS_TAG : TUPLES_TAG);
    PyObject *flows = is_update ? (has_objects ? take_objects : take_batch)(&input, &lane)
                                : (has_objects ? take_tuples : take_keys)(&input, &lane);
    if (!flows || remaining(&input) > OPTIONS_BYTES_MAX) {
        Py_XDECREF(flows);
        return NULL;
    }
    return Py_BuildValue("(iKKKnNNO)", lane, session, seq, ack, (Py_ssize_t)timeout_ms, flows,
                         bytes_or_none(input.next, remaining(&input)), has_objects ? Py_True : Py_False);
}

static PyObject *parse_flow_request(PyObject *module, PyObject *message) {
    (void)module;
    buffer_set bufs;
    bufs.count = 0;
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, message, 0, &size);
    PyObject *parsed = data && size <= MESSAGE_BYTES_MAX ? parse_request((reader){data, data + size}) : NULL;
    return release_buffers(&bufs, parsed || PyErr_Occurred() ? parsed : Py_NewRef(Py_None));
}

PyObject *wrap_response(uint64_t seq, int field, const uint8_t *response, size_t size, PyObject *suffix) {
    char *suffix_data;
    Py_ssize_t suffix_bytes;
    if (PyBytes_AsStringAndSize(suffix, &suffix_data, &suffix_bytes) < 0) return NULL;
    PyObject *message = PyBytes_FromStringAndSize(NULL, 9 + (Py_ssize_t)delimited_bytes(size) + suffix_bytes);
    if (!message) return NULL;
    uint8_t *dst = (uint8_t *)PyBytes_AsString(message);
    *dst = RESPONSE_SEQ_TAG;
    store_be64(dst + 1, __builtin_bswap64(seq));
    memcpy(put_delimited(dst + 9, field, response, size), suffix_data, (size_t)suffix_bytes);
    return message;
}

static PyObject *wrap_flow_response(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 4)) return NULL;
    char *response;
    Py_ssize_t size;
    uint64_t seq = PyLong_AsUnsignedLongLong(args[0]);
    long tag = PyErr_Occurred() ? 0 : PyLong_AsLong(args[1]);
    if (PyErr_Occurred() || PyBytes_AsStringAndSize(args[2], &response, &size) < 0) return NULL;
    return wrap_response(seq, (uint8_t)tag >> 3, (const uint8_t *)response, (size_t)size, args[3]);
}

PyMethodDef flow_request_methods[] = {
    {"parse_flow_request", parse_flow_request, METH_O, NULL},
    {"wrap_flow_response", (PyCFunction)(void (*)(void))wrap_flow_response, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL},
};
