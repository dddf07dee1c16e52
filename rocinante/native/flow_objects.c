/* Converts between serialized `rocinante.v1.FlowRecord` messages and the records of a batch.

   `formats/flow_messages.py` defines the conversion. The parser gives up on every input that is invalid or unusual, so
   that the Python code reports the error. */
#include "glue.h"

#include "byte_buffer.h"
#include "flow_objects.h"
#include "packed.h"
#include "protobuf.h"

enum { FRAME_HEADER_BYTES = 3, TAIL_BYTES_MIN = 3, COUNTERS = 4 };
enum { PROTOCOL_ICMP = 1, PROTOCOL_ICMPV6 = 58 };
enum { USER_FLAGS = SEEN_REPLY | ASSURED | NAT_SRC | NAT_DST };
enum { REQUEST_FLOWS = 2 }; /* PutFlowsRequest and UpdateFlowsRequest */
enum { ENDPOINT_ADDRESS = 1, ENDPOINT_PORT = 2 };
enum { TUPLE_ZONE = 1, TUPLE_PROTOCOL = 2, TUPLE_SOURCE = 3, TUPLE_DESTINATION = 4 };
enum {
    RECORD_ORIGINAL = 1,
    RECORD_REPLY = 2,
    RECORD_TCP_STATE = 3,
    RECORD_FLAGS = 4,
    RECORD_DEADLINE = 5,
    RECORD_UPDATED = 6,
    RECORD_MARK = 7,
    RECORD_BACKEND = 8,
    RECORD_NAME = 9,
    RECORD_COUNTERS = 10, /* to 13 */
    RECORD_DATA = 14,
    RECORD_ORIGIN = 15,
    RECORD_ID = 16,
};
enum { RESPONSE_RESULTS = 4, RESPONSE_APPLIED = 5, RESPONSE_PACKED = 6 }; /* UpdateFlowsResponse */
enum { RESULT_APPLIED = 1, RESULT_FLOW = 2 };
enum { PACKED_FOUND = 1, PACKED_ORIGINS = 2, PACKED_BATCH = 3, PACKED_VARIABLE = 4 };
enum { VARIABLE_RECORD_FLAG = 0x80, ORIGINS_MAX = 127 }; /* tables/flow_lookup.py */
enum { MESSAGE_BYTES_MAX = 512 }; /* a message with its tag and length, without name, application data and origin */
enum { LENGTH_BYTES_MAX = 10 };

typedef struct {
    const uint8_t *data; /* NULL if the field is absent */
    size_t size;
} byte_span;

typedef struct {
    byte_span address;
    uint64_t port;
} flow_endpoint;

typedef struct {
    uint64_t zone, protocol;
    flow_endpoint source, destination;
} flow_tuple;

typedef struct {
    flow_tuple original, reply; /* without a reply tuple or a backend, their addresses are absent */
    flow_endpoint backend;
    uint64_t tcp_state, flags, deadline_ms, updated_ms, mark, counters[COUNTERS];
    byte_span name, data;
} flow_object;

static byte_span unmap_address(byte_span address) {
    static const uint8_t prefix[12] = {[10] = 0xFF, [11] = 0xFF};
    if (address.size != 16 || memcmp(address.data, prefix, sizeof prefix)) return address;
    return (byte_span){address.data + sizeof prefix, 4};
}

static void unmap_tuple(flow_tuple *tuple) {
    byte_span source = unmap_address(tuple->source.address), destination = unmap_address(tuple->destination.address);
    if (source.size != 4 || destination.size != 4) return;
    tuple->source.address = source;
    tuple->destination.address = destination;
}

static int is_reversed(const flow_tuple *tuple) {
    int order = memcmp(tuple->source.address.data, tuple->destination.address.data, tuple->source.address.size);
    return order ? order > 0 : tuple->source.port > tuple->destination.port;
}

/* Writes two addresses, each into `width` bytes, and then their ports. */
static void store_endpoints(uint8_t *p, size_t width, const flow_endpoint *first, const flow_endpoint *second) {
    memcpy(p, first->address.data, first->address.size);
    memcpy(p + width, second->address.data, second->address.size);
    store_be16(p + 2 * width, (uint16_t)first->port);
    store_be16(p + 2 * width + 2, (uint16_t)second->port);
}

static size_t get_key_bytes(const flow_tuple *tuple) {
    return tuple->source.address.size == 4 ? KEY_V4_BYTES : KEY_V6_BYTES;
}

static void store_key(uint8_t *key, const flow_tuple *tuple) {
    size_t width = tuple->source.address.size;
    store_be16(key, (uint16_t)tuple->zone);
    key[FAMILY_OFFSET] = width == 4 ? 4 : 6;
    key[PROTOCOL_OFFSET] = (uint8_t)tuple->protocol;
    if (is_reversed(tuple))
        store_endpoints(key + 4, width, &tuple->destination, &tuple->source);
    else
        store_endpoints(key + 4, width, &tuple->source, &tuple->destination);
}

/* --- messages to records. Each function returns 0 to give up. */

/* The value of a field. A field of an unexpected wire type reads as absent, as in protobuf. */
typedef struct {
    uint64_t integer;
    byte_span bytes;
} wire_value;

static int take_bytes(byte_span *input, uint64_t size, byte_span *taken) {
    if (size > input->size) return 0;
    *taken = (byte_span){input->data, (size_t)size};
    input->data += size;
    input->size -= (size_t)size;
    return 1;
}

/* Gives up on a padded or overflowing varint, which protobuf libraries treat differently. */
static int take_varint(byte_span *input, uint64_t *value) {
    *value = 0;
    for (unsigned shift = 0; shift < 64 && input->size; shift += 7) {
        uint8_t byte = *input->data++;
        input->size--;
        *value |= (uint64_t)(byte & 0x7F) << shift;
        if (byte < 0x80) return !shift || (byte && (shift < 63 || byte == 1));
    }
    return 0;
}

static int take_field(byte_span *input, uint64_t *number, wire_value *value) {
    uint64_t tag, size;
    if (!take_varint(input, &tag)) return 0;
    *number = tag >> 3;
    if (!*number || tag > UINT32_MAX) return 0;
    *value = (wire_value){0};
    if (!(tag & 7)) return take_varint(input, &value->integer);
    return (tag & 7) == WIRE_TYPE_LEN && take_varint(input, &size) && take_bytes(input, size, &value->bytes);
}

static int is_ascii(byte_span text) {
    for (size_t i = 0; i < text.size; i++)
        if (text.data[i] >= 0x80) return 0;
    return 1;
}

/* Reads the fields up to the number `last` into a zeroed array. Gives up on a repeated one, which protobuf merges, and
   on a later one that protobuf may reject as invalid UTF-8. */
static int read_fields(byte_span message, wire_value *fields, unsigned last) {
    for (unsigned seen = 0; message.size;) {
        uint64_t number;
        wire_value value;
        if (!take_field(&message, &number, &value)) return 0;
        if (number > last && !is_ascii(value.bytes)) return 0;
        if (number > last) continue;
        if (seen & 1u << number) return 0;
        seen |= 1u << number;
        fields[number] = value;
    }
    return 1;
}

static int parse_endpoint(byte_span message, flow_endpoint *endpoint) {
    wire_value fields[ENDPOINT_PORT + 1] = {{0}};
    if (!read_fields(message, fields, ENDPOINT_PORT)) return 0;
    *endpoint = (flow_endpoint){fields[ENDPOINT_ADDRESS].bytes, fields[ENDPOINT_PORT].integer};
    return (endpoint->address.size == 4 || endpoint->address.size == 16) && endpoint->port <= UINT16_MAX;
}

static int parse_tuple(byte_span message, flow_tuple *tuple) {
    wire_value fields[TUPLE_DESTINATION + 1] = {{0}};
    if (!read_fields(message, fields, TUPLE_DESTINATION)) return 0;
    if (!parse_endpoint(fields[TUPLE_SOURCE].bytes, &tuple->source)) return 0;
    if (!parse_endpoint(fields[TUPLE_DESTINATION].bytes, &tuple->destination)) return 0;
    tuple->zone = fields[TUPLE_ZONE].integer;
    tuple->protocol = fields[TUPLE_PROTOCOL].integer;
    unmap_tuple(tuple);
    int is_icmp = tuple->protocol == PROTOCOL_ICMP || tuple->protocol == PROTOCOL_ICMPV6;
    return tuple->zone <= UINT16_MAX && tuple->protocol <= UINT8_MAX &&
           tuple->source.address.size == tuple->destination.address.size &&
           (!is_icmp || tuple->source.port == tuple->destination.port);
}

static int parse_object(byte_span message, flow_object *flow) {
    wire_value fields[RECORD_DATA + 1] = {{0}};
    if (!read_fields(message, fields, RECORD_DATA)) return 0;
    *flow = (flow_object){
        .tcp_state = fields[RECORD_TCP_STATE].integer,
        .flags = fields[RECORD_FLAGS].integer,
        .deadline_ms = fields[RECORD_DEADLINE].integer,
        .updated_ms = fields[RECORD_UPDATED].integer,
        .mark = fields[RECORD_MARK].integer,
        .name = fields[RECORD_NAME].bytes,
        .data = fields[RECORD_DATA].bytes,
    };
    for (int i = 0; i < COUNTERS; i++) flow->counters[i] = fields[RECORD_COUNTERS + i].integer;
    if (!parse_tuple(fields[RECORD_ORIGINAL].bytes, &flow->original)) return 0;
    if (fields[RECORD_REPLY].bytes.data) {
        if (!parse_tuple(fields[RECORD_REPLY].bytes, &flow->reply)) return 0;
        if (flow->reply.zone != flow->original.zone || flow->reply.protocol != flow->original.protocol) return 0;
    }
    if (fields[RECORD_BACKEND].bytes.data && !parse_endpoint(fields[RECORD_BACKEND].bytes, &flow->backend)) return 0;
    flow->backend.address = unmap_address(flow->backend.address);
    return flow->tcp_state <= TCP_STATE_MAX && flow->flags <= KNOWN_FLAGS && flow->mark <= UINT32_MAX;
}

static int get_batch_kind(const flow_object *flow) {
    if (flow->name.size || flow->data.size) return BATCH_VARIABLE;
    if (flow->original.source.address.size == 16) return BATCH_V6;
    return flow->backend.address.size == 16 || flow->reply.source.address.size == 16 ? BATCH_VARIABLE : BATCH_V4;
}

/* Writes the fixed part of a value into zeroed memory. `width` is the layout's address size. */
static void store_value(uint8_t *value, size_t width, const flow_object *flow) {
    unsigned flags = (unsigned)(flow->flags & USER_FLAGS) | (is_reversed(&flow->original) ? REVERSED : 0);
    if (flow->backend.address.data) {
        flags |= HAS_BACKEND | (flow->backend.address.size < width ? BACKEND_V4 : 0);
        memcpy(value + BACKEND_OFFSET, flow->backend.address.data, flow->backend.address.size);
        store_be16(value + BACKEND_OFFSET + width, (uint16_t)flow->backend.port);
    }
    if (flow->reply.source.address.data) {
        flags |= HAS_REPLY | (flow->reply.source.address.size < width ? REPLY_V4 : 0);
        store_endpoints(value + BACKEND_OFFSET + width + 2, width, &flow->reply.source, &flow->reply.destination);
    }
    store_be64(value, flow->deadline_ms);
    store_be64(value + UPDATED_OFFSET, flow->updated_ms);
    store_be32(value + MARK_OFFSET, (uint32_t)flow->mark);
    store_be16(value + FLAGS_OFFSET, (uint16_t)flags);
    value[STATE_OFFSET] = (uint8_t)flow->tcp_state;
    for (int i = 0; i < COUNTERS; i++) store_be64(value + COUNTERS_OFFSET + 8 * i, flow->counters[i]);
}

int convert_flow_object(const uint8_t *message, size_t size, uint8_t *record) {
    flow_object flow;
    if (!parse_object((byte_span){message, size}, &flow) || get_batch_kind(&flow) == BATCH_VARIABLE) return 0;
    size_t key_bytes = get_key_bytes(&flow.original);
    size_t value_bytes = key_bytes == KEY_V4_BYTES ? NARROW_BYTES : WIDE_BYTES;
    store_key(record, &flow.original);
    memset(record + key_bytes, 0, value_bytes);
    store_value(record + key_bytes, get_address_bytes(value_bytes), &flow);
    return get_batch_kind(&flow);
}

size_t convert_flow_tuple(const uint8_t *message, size_t size, uint8_t *key) {
    flow_tuple tuple;
    if (!parse_tuple((byte_span){message, size}, &tuple)) return 0;
    store_key(key, &tuple);
    return get_key_bytes(&tuple);
}

static int append_record(byte_buffer *records, int kind, const flow_object *flow) {
    size_t key_bytes = get_key_bytes(&flow->original), fixed_bytes = kind == BATCH_V4 ? NARROW_BYTES : WIDE_BYTES;
    size_t tail_bytes = flow->name.size || flow->data.size ? TAIL_BYTES_MIN + flow->name.size + flow->data.size : 0;
    size_t size = (kind == BATCH_VARIABLE ? FRAME_HEADER_BYTES : 0) + key_bytes + fixed_bytes + tail_bytes;
    uint8_t *p = byte_buffer_extend(records, size);
    if (!p) return 0;
    memset(p, 0, size);
    if (kind == BATCH_VARIABLE) {
        p[0] = (uint8_t)key_bytes;
        store_be16(p + 1, (uint16_t)(fixed_bytes + tail_bytes));
        p += FRAME_HEADER_BYTES;
    }
    store_key(p, &flow->original);
    store_value(p + key_bytes, get_address_bytes(fixed_bytes), flow);
    if (!tail_bytes) return 1;
    p += key_bytes + fixed_bytes;
    *p++ = (uint8_t)flow->name.size;
    if (flow->name.size) memcpy(p, flow->name.data, flow->name.size);
    store_be16(p + flow->name.size, (uint16_t)flow->data.size);
    if (flow->data.size) memcpy(p + flow->name.size + 2, flow->data.data, flow->data.size);
    return 1;
}

typedef struct {
    unsigned long long now_ms;
    unsigned char name_bytes_max;
    unsigned short data_bytes_max;
    int kind; /* 0 until the first record */
    Py_ssize_t count, expired;
    byte_buffer records;
} batch_builder;

static int parse_request(byte_span request, batch_builder *batch) {
    batch->count = batch->expired = 0;
    batch->records.used = 0;
    for (byte_span rest = request; rest.size;) {
        uint64_t number;
        wire_value field;
        flow_object flow;
        if (!take_field(&rest, &number, &field)) return 0;
        if (number != REQUEST_FLOWS) continue;
        if (!parse_object(field.bytes, &flow)) return 0;
        if (flow.name.size > batch->name_bytes_max || flow.data.size > batch->data_bytes_max) return 0;
        if (!batch->kind) batch->kind = get_batch_kind(&flow);
        if (batch->kind != BATCH_VARIABLE && batch->kind != get_batch_kind(&flow)) {
            batch->kind = BATCH_VARIABLE; /* the only kind that can mix records; this happens at most once */
            return parse_request(request, batch);
        }
        if (!append_record(&batch->records, batch->kind, &flow)) return 0;
        batch->count++;
        batch->expired += flow.deadline_ms && flow.deadline_ms <= batch->now_ms;
    }
    return batch->count > 0;
}

static PyObject *parse_flow_objects(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *object;
    batch_builder batch = {0};
    if (!PyArg_ParseTuple(args, "OKbH", &object, &batch.now_ms, &batch.name_bytes_max, &batch.data_bytes_max))
        return NULL;
    buffer_set bufs = {.count = 0};
    byte_span request;
    if (!(request.data = acquire_buffer(&bufs, object, 0, &request.size))) return NULL;
    PyObject *result = parse_request(request, &batch)
                           ? Py_BuildValue("inNn", batch.kind, batch.count,
                                           bytes_or_none(batch.records.data, batch.records.used), batch.expired)
                           : Py_NewRef(Py_None);
    free(batch.records.data);
    return release_buffers(&bufs, result);
}

/* --- records to messages */

static void load_endpoints(const uint8_t *p, size_t width, size_t size, flow_endpoint *first, flow_endpoint *second) {
    *first = (flow_endpoint){{p, size}, load_be16(p + 2 * width)};
    *second = (flow_endpoint){{p + width, size}, load_be16(p + 2 * width + 2)};
}

static void load_object(byte_span key, byte_span fixed, flow_object *flow) {
    const uint8_t *value = fixed.data;
    size_t key_width = key.size == KEY_V4_BYTES ? 4 : 16, width = get_address_bytes(fixed.size);
    unsigned flags = get_flags(value);
    flow_tuple tuple = {.zone = load_be16(key.data), .protocol = key.data[PROTOCOL_OFFSET]};
    *flow = (flow_object){
        .original = tuple,
        .reply = tuple,
        .tcp_state = value[STATE_OFFSET],
        .flags = flags & USER_FLAGS,
        .deadline_ms = load_be64(value),
        .updated_ms = get_updated_ms(value),
        .mark = load_be32(value + MARK_OFFSET),
    };
    for (int i = 0; i < COUNTERS; i++) flow->counters[i] = load_be64(value + COUNTERS_OFFSET + 8 * i);
    if (flags & REVERSED)
        load_endpoints(key.data + 4, key_width, key_width, &flow->original.destination, &flow->original.source);
    else
        load_endpoints(key.data + 4, key_width, key_width, &flow->original.source, &flow->original.destination);
    unmap_tuple(&flow->original);
    if (flags & HAS_BACKEND) {
        flow->backend.address = unmap_address((byte_span){value + BACKEND_OFFSET, flags & BACKEND_V4 ? 4 : width});
        flow->backend.port = load_be16(value + BACKEND_OFFSET + width);
    }
    if (flags & HAS_REPLY) {
        load_endpoints(value + BACKEND_OFFSET + width + 2, width, flags & REPLY_V4 ? 4 : width, &flow->reply.source,
                       &flow->reply.destination);
        unmap_tuple(&flow->reply);
    }
}

/* Reads the next record of a batch. Returns 0 if it is truncated. */
static int take_record(byte_span *records, int kind, flow_object *flow) {
    size_t key_bytes = kind == BATCH_V4 ? KEY_V4_BYTES : KEY_V6_BYTES;
    size_t fixed_bytes = kind == BATCH_V4 ? NARROW_BYTES : WIDE_BYTES, value_bytes = fixed_bytes;
    byte_span length, key, value, fixed;
    if (kind == BATCH_VARIABLE) {
        if (!take_bytes(records, FRAME_HEADER_BYTES, &length)) return 0;
        key_bytes = length.data[0];
        value_bytes = load_be16(length.data + 1);
        if (key_bytes != KEY_V4_BYTES && key_bytes != KEY_V6_BYTES) return 0;
    }
    if (!take_bytes(records, key_bytes, &key) || !take_bytes(records, value_bytes, &value)) return 0;
    if (!take_bytes(&value, fixed_bytes, &fixed)) return 0;
    load_object(key, fixed, flow);
    if (!value.size) return 1;
    return take_bytes(&value, 1, &length) && take_bytes(&value, length.data[0], &flow->name) &&
           take_bytes(&value, 2, &length) && take_bytes(&value, load_be16(length.data), &flow->data);
}

static uint8_t *put_span(uint8_t *p, int field, byte_span span) {
    return span.size ? put_delimited(p, field, span.data, span.size) : p;
}

/* Fills in the two bytes that were left at `start` for the tag and length of a message of less than 128 bytes. */
static uint8_t *finish_short_message(uint8_t *start, int field, uint8_t *end) {
    start[0] = (uint8_t)(field << 3 | WIRE_TYPE_LEN);
    start[1] = (uint8_t)(end - start - 2);
    return end;
}

static uint8_t *put_endpoint(uint8_t *start, int field, const flow_endpoint *endpoint) {
    uint8_t *p = put_span(start + 2, ENDPOINT_ADDRESS, endpoint->address);
    return finish_short_message(start, field, put_varint_field(p, ENDPOINT_PORT, endpoint->port));
}

static uint8_t *put_tuple(uint8_t *start, int field, const flow_tuple *tuple) {
    uint8_t *p = put_varint_field(start + 2, TUPLE_ZONE, tuple->zone);
    p = put_varint_field(p, TUPLE_PROTOCOL, tuple->protocol);
    p = put_endpoint(p, TUPLE_SOURCE, &tuple->source);
    return finish_short_message(start, field, put_endpoint(p, TUPLE_DESTINATION, &tuple->destination));
}

static uint8_t *put_id(uint8_t *p, const flow_tuple *tuple) {
    static const uint8_t digits[] = "0123456789abcdef";
    uint8_t key[KEY_V6_BYTES];
    size_t key_bytes = get_key_bytes(tuple);
    store_key(key, tuple);
    p = put_varint(put_varint(p, RECORD_ID << 3 | WIRE_TYPE_LEN), 2 * key_bytes);
    for (size_t i = 0; i < key_bytes; i++) {
        *p++ = digits[key[i] >> 4];
        *p++ = digits[key[i] & 0xF];
    }
    return p;
}

static uint8_t *put_object(uint8_t *p, const flow_object *flow, byte_span origin) {
    p = put_tuple(p, RECORD_ORIGINAL, &flow->original);
    if (flow->reply.source.address.data) p = put_tuple(p, RECORD_REPLY, &flow->reply);
    p = put_varint_field(p, RECORD_TCP_STATE, flow->tcp_state);
    p = put_varint_field(p, RECORD_FLAGS, flow->flags);
    p = put_varint_field(p, RECORD_DEADLINE, flow->deadline_ms);
    p = put_varint_field(p, RECORD_UPDATED, flow->updated_ms);
    p = put_varint_field(p, RECORD_MARK, flow->mark);
    if (flow->backend.address.data) p = put_endpoint(p, RECORD_BACKEND, &flow->backend);
    p = put_span(p, RECORD_NAME, flow->name);
    for (int i = 0; i < COUNTERS; i++) p = put_varint_field(p, RECORD_COUNTERS + i, flow->counters[i]);
    p = put_span(p, RECORD_DATA, flow->data);
    return put_id(put_span(p, RECORD_ORIGIN, origin), &flow->original);
}

/* Returns the next record as a message with its length in front, or NULL with an exception set. */
static PyObject *encode_next_object(byte_span *records, int kind, byte_span origin, byte_buffer *scratch) {
    flow_object flow;
    if (!take_record(records, kind, &flow)) return PyErr_Format(PyExc_ValueError, "the batch is malformed");
    scratch->used = 0;
    if (!byte_buffer_extend(scratch, MESSAGE_BYTES_MAX + flow.name.size + flow.data.size + origin.size))
        return PyErr_NoMemory();
    uint8_t *message = scratch->data + LENGTH_BYTES_MAX;
    size_t size = (size_t)(put_object(message, &flow, origin) - message);
    uint8_t *start = message - varint_bytes(size);
    put_varint(start, size);
    return bytes_or_none(start, varint_bytes(size) + size);
}

static PyObject *encode_flow_objects(PyObject *Py_UNUSED(module), PyObject *args) {
    int kind;
    PyObject *records_object, *origin_object;
    if (!PyArg_ParseTuple(args, "iOO", &kind, &records_object, &origin_object)) return NULL;
    buffer_set bufs = {.count = 0};
    byte_span records, origin;
    if (!(records.data = acquire_buffer(&bufs, records_object, 0, &records.size)) ||
        !(origin.data = acquire_buffer(&bufs, origin_object, 0, &origin.size)))
        return release_buffers(&bufs, NULL);
    byte_buffer scratch = {0};
    PyObject *messages = PyList_New(0);
    while (messages && records.size) {
        PyObject *message = encode_next_object(&records, kind, origin, &scratch);
        if (!message || PyList_Append(messages, message) < 0) {
            Py_DECREF(messages);
            messages = NULL;
        }
        Py_XDECREF(message);
    }
    free(scratch.data);
    return release_buffers(&bufs, messages);
}

/* --- the results of an update. Each function returns 0 to give up. */

/* The unread parts of a PackedFlows message. Index 0 is for `batch`, and index 1 for `variable`. */
typedef struct {
    byte_span found, records[2];
    int kinds[2];
    byte_span origins[ORIGINS_MAX];
    unsigned origin_count;
} packed_flows;

static int parse_packed_flows(byte_span message, packed_flows *packed) {
    while (message.size) {
        uint64_t number;
        wire_value value;
        byte_span header;
        if (!take_field(&message, &number, &value) || !value.bytes.data) return 0;
        if (number == PACKED_FOUND) {
            packed->found = value.bytes;
        } else if (number == PACKED_ORIGINS && packed->origin_count < ORIGINS_MAX) {
            packed->origins[packed->origin_count++] = value.bytes;
        } else if (number == PACKED_BATCH || number == PACKED_VARIABLE) {
            if (!take_bytes(&value.bytes, HEADER_BYTES, &header)) return 0;
            int kind = packed->kinds[number - PACKED_BATCH] = header.data[BATCH_KIND_OFFSET];
            if (kind < BATCH_V4 || kind > BATCH_VARIABLE) return 0;
            packed->records[number - PACKED_BATCH] = value.bytes;
        } else {
            return 0;
        }
    }
    return 1;
}

/* Appends one element of `results`. `marker` is the flow's byte of `found`. */
static int append_result(byte_buffer *output, packed_flows *packed, uint8_t marker, int is_applied) {
    enum { PREFIX_BYTES_MAX = 4 + 2 * LENGTH_BYTES_MAX };
    flow_object flow = {0};
    byte_span origin = {0};
    if (marker) {
        unsigned origin_number = marker % VARIABLE_RECORD_FLAG, part = marker / VARIABLE_RECORD_FLAG;
        if (!origin_number || origin_number > packed->origin_count) return 0;
        if (!take_record(&packed->records[part], packed->kinds[part], &flow)) return 0;
        origin = packed->origins[origin_number - 1];
    }
    size_t size_max = PREFIX_BYTES_MAX + MESSAGE_BYTES_MAX + flow.name.size + flow.data.size + origin.size;
    uint8_t *p = byte_buffer_extend(output, size_max);
    if (!p) return 0;
    uint8_t *message = p + PREFIX_BYTES_MAX;
    size_t size = marker ? (size_t)(put_object(message, &flow, origin) - message) : 0;
    *p++ = RESPONSE_RESULTS << 3 | WIRE_TYPE_LEN;
    p = put_varint(p, (is_applied ? 2 : 0) + (marker ? delimited_bytes(size) : 0));
    p = put_varint_field(p, RESULT_APPLIED, is_applied != 0);
    if (marker) {
        *p++ = RESULT_FLOW << 3 | WIRE_TYPE_LEN;
        p = put_varint(p, size);
        memmove(p, message, size);
    }
    output->used = (size_t)(p + size - output->data);
    return 1;
}

int expand_update_response(const uint8_t *message, size_t size, byte_buffer *output) {
    byte_span response = {message, size}, applied = {0}, packed_message = {0};
    while (response.size) {
        const uint8_t *start = response.data;
        uint64_t number;
        wire_value value;
        if (!take_field(&response, &number, &value)) return 0;
        if (number == RESPONSE_APPLIED || number == RESPONSE_PACKED) {
            byte_span *field = number == RESPONSE_APPLIED ? &applied : &packed_message;
            if (field->data || !value.bytes.data) return 0;
            *field = value.bytes;
            continue;
        }
        uint8_t *copy = byte_buffer_extend(output, (size_t)(response.data - start));
        if (!copy) return 0;
        memcpy(copy, start, (size_t)(response.data - start));
    }
    packed_flows packed = {0};
    if (!parse_packed_flows(packed_message, &packed) || packed.found.size != applied.size) return 0;
    for (size_t i = 0; i < applied.size; i++)
        if (!append_result(output, &packed, packed.found.data[i], applied.data[i])) return 0;
    return 1;
}

static PyObject *expand_flow_results(PyObject *Py_UNUSED(module), PyObject *object) {
    buffer_set bufs;
    bufs.count = 0;
    byte_span response;
    if (!(response.data = acquire_buffer(&bufs, object, 0, &response.size))) return NULL;
    byte_buffer output = {0};
    int is_expanded = expand_update_response(response.data, response.size, &output);
    PyObject *expanded = bytes_or_none(is_expanded ? output.data : NULL, output.used);
    free(output.data);
    return release_buffers(&bufs, expanded);
}

PyMethodDef flow_object_methods[] = {
    {"expand_flow_results", expand_flow_results, METH_O, NULL},
    {"parse_flow_objects", parse_flow_objects, METH_VARARGS, NULL},
    {"encode_flow_objects", encode_flow_objects, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
