/* Parses single-key writes, either from one request or from the start of a log entry (`state/command.py`,
   `state/kv/single_key.py`). */
#include "glue.h"

#include "bytes.h"
#include "protobuf.h"

enum {
    LENGTH_BYTES = 4,
    COMMAND_HEADER_BYTES = 25, /* see `state/command.py` */
    KEY_BYTES_MAX = 1024,
    VALUE_BYTES_MAX = 512 * 1024, /* every cluster version accepts values up to this size */
    VARINT_BITS = 64,
};
enum { KV_PUT = 1, KV_DELETE, KV_TXN };

/* --- protobuf */

/* Reads the fields of a message in ascending order of field number, the order in which all encoders write them. */
typedef struct {
    const uint8_t *pos, *end; /* NULL: the message is absent */
    int is_malformed;
} pb_reader;

static int next_is(const pb_reader *reader, int field, int wire_type) {
    return reader->pos < reader->end && *reader->pos == (field << 3 | wire_type);
}

static uint64_t read_varint(pb_reader *reader) {
    uint64_t value = 0;
    const uint8_t *first = reader->pos;
    for (int shift = 0; reader->pos < reader->end && shift < VARINT_BITS; shift += 7) {
        uint8_t byte = *reader->pos++;
        value |= (uint64_t)(byte & 0x7f) << shift;
        if (byte >= 0x80) continue;
        /* Reject overlong varints, which not every protobuf version accepts. */
        if ((size_t)(reader->pos - first) != varint_bytes(value) || (shift == VARINT_BITS - 1 && byte > 1)) break;
        return value;
    }
    reader->is_malformed = 1;
    return 0;
}

/* Reads the next field if it is this varint field. Otherwise returns 0. */
static uint64_t read_varint_field(pb_reader *reader, int field) {
    if (!next_is(reader, field, 0)) return 0;
    reader->pos++;
    return read_varint(reader);
}

/* Reads the next field if it is this length-delimited field. Otherwise returns an absent message. */
static pb_reader read_delimited_field(pb_reader *reader, int field) {
    pb_reader sub = {NULL, NULL, 0};
    if (!next_is(reader, field, WIRE_TYPE_LEN)) return sub;
    reader->pos++;
    uint64_t size = read_varint(reader);
    if (reader->is_malformed || size > (uint64_t)(reader->end - reader->pos)) {
        reader->is_malformed = 1;
        return sub;
    }
    sub.pos = reader->pos;
    sub.end = reader->pos += size;
    return sub;
}

static size_t remaining_bytes(const pb_reader *sub) { return (size_t)(sub->end - sub->pos); }

/* Returns whether a message is present, well-formed and read to its end. */
static int is_fully_parsed(const pb_reader *reader) {
    return reader->pos && !reader->is_malformed && reader->pos == reader->end;
}

/* --- requests */

typedef struct {
    pb_reader key, value; /* an absent value means a deletion */
    uint64_t lease;
    int has_condition;
    int reads_on_failure; /* whether the response includes the key if the condition fails */
    uint64_t version_field, compare_result, operand;
} single_write;

static int is_valid_key(const pb_reader *key) {
    return key->pos && key->pos < key->end && remaining_bytes(key) <= KEY_BYTES_MAX;
}

static int bytes_equal(const pb_reader *a, const pb_reader *b) {
    return b->pos && remaining_bytes(a) == remaining_bytes(b) && !memcmp(a->pos, b->pos, remaining_bytes(a));
}

static int parse_put(pb_reader request, single_write *out) {
    out->key = read_delimited_field(&request, 1);
    out->value = read_delimited_field(&request, 2);
    out->lease = read_varint_field(&request, 3);
    if (!out->value.pos) out->value.pos = out->value.end = request.end;
    return is_fully_parsed(&request) && is_valid_key(&out->key) && remaining_bytes(&out->value) <= VALUE_BYTES_MAX;
}

static int parse_delete(pb_reader request, single_write *out) {
    out->key = read_delimited_field(&request, 1);
    return is_fully_parsed(&request) && is_valid_key(&out->key);
}

/* Parses a Compare, which must test a numeric attribute of the key that is written. */
static int parse_compare(pb_reader compare, single_write *out) {
    enum { RESULT = 1, TARGET, KEY, RESULT_COUNT = 4, TARGET_COUNT = 5 };
    /* Indexed by compare target: the field number of the operand, and the index of the attribute in a `Version`. */
    static const uint8_t operand_fields[TARGET_COUNT] = {4, 5, 6, 0, 8}, version_fields[TARGET_COUNT] = {3, 2, 0, 0, 5};
    out->compare_result = read_varint_field(&compare, RESULT);
    uint64_t target = read_varint_field(&compare, TARGET);
    pb_reader key = read_delimited_field(&compare, KEY);
    if (out->compare_result >= RESULT_COUNT || target >= TARGET_COUNT || !operand_fields[target]) return 0;
    out->operand = read_varint_field(&compare, operand_fields[target]);
    out->version_field = version_fields[target];
    out->has_condition = 1;
    return is_fully_parsed(&compare) && bytes_equal(&out->key, &key);
}

static int parse_txn(pb_reader request, single_write *out) {
    enum { COMPARE = 1, SUCCESS, FAILURE, RANGE = 1, PUT, DELETE };
    pb_reader compare = read_delimited_field(&request, COMPARE), success = read_delimited_field(&request, SUCCESS);
    pb_reader failure = read_delimited_field(&request, FAILURE);
    if (!is_fully_parsed(&request) || !success.pos) return 0;
    pb_reader put = read_delimited_field(&success, PUT);
    if (!(put.pos ? parse_put(put, out) : parse_delete(read_delimited_field(&success, DELETE), out)) ||
        !is_fully_parsed(&success))
        return 0;
    if (compare.pos && !parse_compare(compare, out)) return 0;
    if (!failure.pos) return 1;
    pb_reader range = read_delimited_field(&failure, RANGE), key = read_delimited_field(&range, 1);
    out->reads_on_failure = 1;
    return out->has_condition && is_fully_parsed(&failure) && is_fully_parsed(&range) && bytes_equal(&out->key, &key);
}

/* Parses a single-key write. Returns 0 for any other request. */
static int parse_request(int kind, const uint8_t *raw, size_t size, single_write *out) {
    pb_reader request = {raw, raw + size, 0};
    memset(out, 0, sizeof *out);
    switch (kind) {
    case KV_PUT:
        return parse_put(request, out);
    case KV_DELETE:
        return parse_delete(request, out);
    case KV_TXN:
        return parse_txn(request, out);
    default:
        return 0;
    }
}

/* Builds the `SingleWrite` tuple that `state/kv/single_key.py` defines. */
static PyObject *build_write(int kind, const single_write *write) {
    const pb_reader *key = &write->key, *value = &write->value;
    PyObject *key_obj = bytes_or_none(key->pos, remaining_bytes(key));
    PyObject *value_obj = bytes_or_none(value->pos, value->pos ? remaining_bytes(value) : 0);
    int64_t lease = (int64_t)write->lease;
    if (!write->has_condition) return Py_BuildValue("(NNLiO)", key_obj, value_obj, lease, kind, Py_None);
    return Py_BuildValue("(NNLi(iiLO))", key_obj, value_obj, lease, kind, (int)write->version_field,
                         (int)write->compare_result, (int64_t)write->operand,
                         write->reads_on_failure ? Py_True : Py_False);
}

static PyObject *parse_write(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    long kind = PyLong_AsLong(args[0]);
    if (kind == -1 && PyErr_Occurred()) return NULL;
    if (kind < KV_PUT || kind > KV_TXN) return Py_NewRef(Py_None);
    buffer_set bufs = {.count = 0};
    size_t size;
    const uint8_t *raw = acquire_buffer(&bufs, args[1], 0, &size);
    single_write write;
    if (!raw) return release_buffers(&bufs, NULL);
    return release_buffers(
        &bufs, parse_request((int)kind, raw, size, &write) ? build_write((int)kind, &write) : Py_NewRef(Py_None));
}

/* --- log entries */

typedef struct {
    int kind;
    uint64_t session, seq, ack;
    size_t size;
} frame;

/* Parses a length-prefixed command. Returns 0 unless it is a single-key write with a session. */
static int parse_frame(const uint8_t *data, size_t size, frame *out, single_write *write) {
    if (size < LENGTH_BYTES + COMMAND_HEADER_BYTES) return 0;
    size_t command_bytes = load_be32(data);
    const uint8_t *command = data + LENGTH_BYTES;
    if (command_bytes < COMMAND_HEADER_BYTES || command_bytes > size - LENGTH_BYTES) return 0;
    out->kind = command[0];
    out->session = load_be64(command + 1);
    out->seq = load_be64(command + 9);
    out->ack = load_be64(command + 17);
    out->size = LENGTH_BYTES + command_bytes;
    return out->session &&
           parse_request(out->kind, command + COMMAND_HEADER_BYTES, command_bytes - COMMAND_HEADER_BYTES, write);
}

static PyObject *parse_writes(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    size_t size, offset = 0;
    const uint8_t *data = acquire_buffer(&bufs, obj, 0, &size);
    PyObject *runs = data ? PyList_New(0) : NULL, *writes = NULL, *result = NULL;
    frame previous = {0}, current;
    single_write write;
    int ok = runs != NULL;
    while (ok && parse_frame(data + offset, size - offset, &current, &write)) {
        if (!writes || !current.seq || current.session != previous.session || current.seq != previous.seq + 1 ||
            current.ack != previous.ack) {
            PyObject *run = Py_BuildValue("(KKKn[])", current.session, current.seq, current.ack, (Py_ssize_t)offset);
            ok = run && PyList_Append(runs, run) == 0;
            writes = ok ? PyTuple_GetItem(run, 4) : NULL; /* borrowed; `runs` keeps it alive */
            Py_XDECREF(run);
        }
        PyObject *write_obj = ok ? build_write(current.kind, &write) : NULL;
        ok = write_obj && PyList_Append(writes, write_obj) == 0;
        Py_XDECREF(write_obj);
        previous = current;
        offset += current.size;
    }
    if (ok) result = Py_BuildValue("(On)", runs, (Py_ssize_t)offset);
    Py_XDECREF(runs);
    return release_buffers(&bufs, result);
}

static PyObject *count_writes(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    size_t size, offset = 0;
    const uint8_t *data = acquire_buffer(&bufs, obj, 0, &size);
    if (!data) return release_buffers(&bufs, NULL);
    frame current;
    single_write write;
    Py_ssize_t count = 0;
    for (; parse_frame(data + offset, size - offset, &current, &write); count++) offset += current.size;
    return release_buffers(&bufs, Py_BuildValue("(nn)", count, (Py_ssize_t)offset));
}

static PyObject *encode_headers(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    enum { HEADER = 1, REVISION = 3 };
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    uint64_t revision = PyLong_AsUnsignedLongLong(args[0]);
    Py_ssize_t count = PyLong_AsSsize_t(args[1]);
    if (PyErr_Occurred()) return NULL;
    PyObject *result = PyList_New(count > 0 ? count : 0);
    for (Py_ssize_t i = 0; result && i < count; i++, revision++) {
        uint8_t header[16] = {HEADER << 3 | WIRE_TYPE_LEN};
        uint8_t *end = put_varint_field(header + 2, REVISION, revision);
        header[1] = (uint8_t)(end - header - 2);
        PyObject *item = PyBytes_FromStringAndSize((char *)header, end - header);
        if (!item) Py_CLEAR(result);
        if (item) PyList_SetItem(result, i, item);
    }
    return result;
}

PyMethodDef write_methods[] = {
    {"count_writes", count_writes, METH_O, NULL},
    {"encode_headers", (PyCFunction)(void (*)(void))encode_headers, METH_FASTCALL, NULL},
    {"parse_write", (PyCFunction)(void (*)(void))parse_write, METH_FASTCALL, NULL},
    {"parse_writes", parse_writes, METH_O, NULL},
    {NULL, NULL, 0, NULL}};
