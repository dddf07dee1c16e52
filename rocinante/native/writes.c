/* Reads writes of single keys, alone or at the beginning of an entry (`state/command.py`, `state/kv/single_key.py`). */
#include "glue.h"

#include "bytes.h"
#include "protobuf.h"

enum {
    LENGTH_BYTES = 4,
    HEADER_BYTES = 25, /* of a command: `state/command.py` */
    KEY_BYTES_MAX = 1024,
    VALUE_BYTES_MAX = 512 * 1024, /* all rules allow such a value */
    NUMBER_BITS = 64,
};
enum { KV_PUT = 1, KV_DELETE, KV_TXN };

/* --- protobuf */

/* A message whose fields are read in the order of their numbers, in which every encoder writes them. */
typedef struct {
    const uint8_t *at, *end; /* NULL: there is no such message */
    int is_bad;
} message;

static int has(const message *from, int field, int type) { return from->at < from->end && *from->at == (field << 3 | type); }

static uint64_t read_varint(message *from) {
    uint64_t number = 0;
    const uint8_t *first = from->at;
    for (int shift = 0; from->at < from->end && shift < NUMBER_BITS; shift += 7) {
        uint8_t byte = *from->at++;
        number |= (uint64_t)(byte & 0x7f) << shift;
        if (byte >= 0x80) continue;
        /* Not every version of protobuf reads a number with more bytes than it needs. */
        if ((size_t)(from->at - first) != varint_bytes(number) || (shift == NUMBER_BITS - 1 && byte > 1)) break;
        return number;
    }
    from->is_bad = 1;
    return 0;
}

/* The next field if it has this number, otherwise 0. */
static uint64_t take_number(message *from, int field) {
    if (!has(from, field, 0)) return 0;
    from->at++;
    return read_varint(from);
}

/* The next field if it has this number, otherwise a missing message. */
static message take_part(message *from, int field) {
    message part = {NULL, NULL, 0};
    if (!has(from, field, DELIMITED)) return part;
    from->at++;
    uint64_t bytes = read_varint(from);
    if (from->is_bad || bytes > (uint64_t)(from->end - from->at)) {
        from->is_bad = 1;
        return part;
    }
    part.at = from->at;
    part.end = from->at += bytes;
    return part;
}

static size_t bytes_of(const message *part) { return (size_t)(part->end - part->at); }

/* Whether all of a message was read. A missing one was not. */
static int is_read(const message *from) { return from->at && !from->is_bad && from->at == from->end; }

/* --- requests */

typedef struct {
    message key, value; /* a missing value: the key is deleted */
    uint64_t lease;
    int has_condition, reads; /* `reads`: the answer has the key if the condition does not hold */
    uint64_t place, result, operand;
} single_write;

static int is_key(const message *key) { return key->at && key->at < key->end && bytes_of(key) <= KEY_BYTES_MAX; }

static int same(const message *one, const message *other) {
    return other->at && bytes_of(one) == bytes_of(other) && !memcmp(one->at, other->at, bytes_of(one));
}

static int read_put(message request, single_write *found) {
    found->key = take_part(&request, 1);
    found->value = take_part(&request, 2);
    found->lease = take_number(&request, 3);
    if (!found->value.at) found->value.at = found->value.end = request.end;
    return is_read(&request) && is_key(&found->key) && bytes_of(&found->value) <= VALUE_BYTES_MAX;
}

static int read_delete(message request, single_write *found) {
    found->key = take_part(&request, 1);
    return is_read(&request) && is_key(&found->key);
}

/* Reads a Compare of a number of the written key. */
static int read_condition(message compare, single_write *found) {
    enum { RESULT = 1, TARGET, OF, RESULTS = 4, TARGETS = 5 };
    /* By target: the field of the number to compare with, and the place of the compared one in a Version. */
    static const uint8_t operands[TARGETS] = {4, 5, 6, 0, 8}, places[TARGETS] = {3, 2, 0, 0, 5};
    found->result = take_number(&compare, RESULT);
    uint64_t target = take_number(&compare, TARGET);
    message key = take_part(&compare, OF);
    if (found->result >= RESULTS || target >= TARGETS || !operands[target]) return 0;
    found->operand = take_number(&compare, operands[target]);
    found->place = places[target];
    found->has_condition = 1;
    return is_read(&compare) && same(&found->key, &key);
}

static int read_txn(message request, single_write *found) {
    enum { COMPARE = 1, SUCCESS, FAILURE, RANGE = 1, PUT, DELETE };
    message compare = take_part(&request, COMPARE), success = take_part(&request, SUCCESS);
    message failure = take_part(&request, FAILURE);
    if (!is_read(&request) || !success.at) return 0;
    message put = take_part(&success, PUT);
    if (!(put.at ? read_put(put, found) : read_delete(take_part(&success, DELETE), found)) || !is_read(&success)) return 0;
    if (compare.at && !read_condition(compare, found)) return 0;
    if (!failure.at) return 1;
    message range = take_part(&failure, RANGE), key = take_part(&range, 1);
    found->reads = 1;
    return found->has_condition && is_read(&failure) && is_read(&range) && same(&found->key, &key);
}

/* Returns 0 for any other request. */
static int read_request(int kind, const uint8_t *raw, size_t bytes, single_write *found) {
    message request = {raw, raw + bytes, 0};
    memset(found, 0, sizeof *found);
    switch (kind) {
    case KV_PUT:
        return read_put(request, found);
    case KV_DELETE:
        return read_delete(request, found);
    case KV_TXN:
        return read_txn(request, found);
    default:
        return 0;
    }
}

static PyObject *made_of(int kind, const single_write *found) {
    const message *key = &found->key, *value = &found->value;
    PyObject *name = bytes_or_none(key->at, bytes_of(key));
    PyObject *content = bytes_or_none(value->at, value->at ? bytes_of(value) : 0);
    int64_t lease = (int64_t)found->lease;
    if (!found->has_condition) return Py_BuildValue("(NNLiO)", name, content, lease, kind, Py_None);
    return Py_BuildValue("(NNLi(iiLO))", name, content, lease, kind, (int)found->place, (int)found->result,
                         (int64_t)found->operand, found->reads ? Py_True : Py_False);
}

static PyObject *parse_write(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 2)) return NULL;
    long kind = PyLong_AsLong(given[0]);
    if (kind == -1 && PyErr_Occurred()) return NULL;
    if (kind < KV_PUT || kind > KV_TXN) return Py_NewRef(Py_None);
    buffers held = {.count = 0};
    size_t bytes;
    const uint8_t *raw = hold(&held, given[1], 0, &bytes);
    single_write found;
    if (!raw) return let_go(&held, NULL);
    return let_go(&held, read_request((int)kind, raw, bytes, &found) ? made_of((int)kind, &found) : Py_NewRef(Py_None));
}

/* --- entries */

typedef struct {
    int kind;
    uint64_t session, seq, ack;
    size_t bytes;
} frame;

/* Reads the frame of such a write with a session. Returns 0 for anything else. */
static int read_frame(const uint8_t *data, size_t bytes, frame *found, single_write *content) {
    if (bytes < LENGTH_BYTES + HEADER_BYTES) return 0;
    size_t command_bytes = big32(data);
    const uint8_t *command = data + LENGTH_BYTES;
    if (command_bytes < HEADER_BYTES || command_bytes > bytes - LENGTH_BYTES) return 0;
    found->kind = command[0];
    found->session = big64(command + 1);
    found->seq = big64(command + 9);
    found->ack = big64(command + 17);
    found->bytes = LENGTH_BYTES + command_bytes;
    return found->session && read_request(found->kind, command + HEADER_BYTES, command_bytes - HEADER_BYTES, content);
}

static PyObject *parse_writes(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    size_t bytes, at = 0;
    const uint8_t *data = hold(&held, given, 0, &bytes);
    PyObject *runs = data ? PyList_New(0) : NULL, *writes = NULL, *result = NULL;
    frame before = {0}, each;
    single_write content;
    int done = runs != NULL;
    while (done && read_frame(data + at, bytes - at, &each, &content)) {
        if (!writes || !each.seq || each.session != before.session || each.seq != before.seq + 1 || each.ack != before.ack) {
            PyObject *run = Py_BuildValue("(KKKn[])", each.session, each.seq, each.ack, (Py_ssize_t)at);
            done = run && PyList_Append(runs, run) == 0;
            writes = done ? PyTuple_GetItem(run, 4) : NULL; /* the list of runs holds it */
            Py_XDECREF(run);
        }
        PyObject *made = done ? made_of(each.kind, &content) : NULL;
        done = made && PyList_Append(writes, made) == 0;
        Py_XDECREF(made);
        before = each;
        at += each.bytes;
    }
    if (done) result = Py_BuildValue("(On)", runs, (Py_ssize_t)at);
    Py_XDECREF(runs);
    return let_go(&held, result);
}

static PyObject *count_writes(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    size_t bytes, at = 0;
    const uint8_t *data = hold(&held, given, 0, &bytes);
    if (!data) return let_go(&held, NULL);
    frame each;
    single_write content;
    Py_ssize_t count = 0;
    for (; read_frame(data + at, bytes - at, &each, &content); count++) at += each.bytes;
    return let_go(&held, Py_BuildValue("(nn)", count, (Py_ssize_t)at));
}

static PyObject *headers(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    enum { HEADER = 1, REVISION = 3 };
    (void)module;
    if (!takes(count, 2)) return NULL;
    uint64_t revision = PyLong_AsUnsignedLongLong(given[0]);
    Py_ssize_t wanted = PyLong_AsSsize_t(given[1]);
    if (PyErr_Occurred()) return NULL;
    PyObject *made = PyList_New(wanted > 0 ? wanted : 0);
    for (Py_ssize_t n = 0; made && n < wanted; n++, revision++) {
        uint8_t header[16] = {HEADER << 3 | DELIMITED};
        uint8_t *end = put_field(header + 2, REVISION, revision);
        header[1] = (uint8_t)(end - header - 2);
        PyObject *each = PyBytes_FromStringAndSize((char *)header, end - header);
        if (!each) Py_CLEAR(made);
        if (each) PyList_SetItem(made, n, each);
    }
    return made;
}

PyMethodDef write_methods[] = {
    {"count_writes", count_writes, METH_O, NULL},
    {"encode_headers", (PyCFunction)(void (*)(void))headers, METH_FASTCALL, NULL},
    {"parse_write", (PyCFunction)(void (*)(void))parse_write, METH_FASTCALL, NULL},
    {"parse_writes", parse_writes, METH_O, NULL},
    {NULL, NULL, 0, NULL}};
