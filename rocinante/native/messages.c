/* Fast path for encoding and decoding Raft messages between nodes, in the format of `server/peers/codec.py`.

   Both functions return None for a message that is large or has an unexpected form. The caller then falls back to
   protobuf, which also reports any error. */
#include "glue.h"

#include "protobuf.h"

enum { MESSAGE_FIELDS = 13, ENTRY_FIELDS = 4, ENTRIES_MAX = 64, VARINT_BYTES_MAX = 10, ENCODED_BYTES_MAX = 120 * 1024 };
/* Field numbers of RaftMessage in peer.proto. The Python `Message` has its fields in the same order. */
enum {
    TYPE = 1, TO, SENDER, TERM, LOG_INDEX, LOG_TERM, ENTRIES, COMMIT, REJECT, HINT_INDEX, HINT_TERM, CONTEXT, FORCE
};
/* Field numbers of LogEntryFrame. The Python `Entry` has its fields in the same order. */
enum { INDEX = 1, ENTRY_TERM, KIND, DATA };
/* Field 2 of a PeerBatch is a PeerMessage, whose field 1 is a RaftMessage. */
enum { MESSAGES_TAG = 2 << 3 | WIRE_TYPE_LEN, RAFT_TAG = 1 << 3 | WIRE_TYPE_LEN };
enum { ENTRIES_TAG = ENTRIES << 3 | WIRE_TYPE_LEN, DATA_TAG = DATA << 3 | WIRE_TYPE_LEN };

typedef struct {
    uint64_t fields[ENTRY_FIELDS];
    const uint8_t *data;
    size_t data_bytes;
    size_t encoded_bytes; /* excluding the tag and the length prefix */
} log_entry;

/* --- encoding */

/* Converts an integer in [0, limit]. Returns 0, without an exception, for anything else. */
static int to_uint(PyObject *obj, uint64_t limit, uint64_t *value) {
    if (!PyLong_Check(obj)) return 0;
    *value = PyLong_AsUnsignedLongLong(obj);
    if (*value != UINT64_MAX || !PyErr_Occurred()) return *value <= limit;
    PyErr_Clear();
    return 0;
}

/* Reads the fields of an `Entry` and computes its encoded size. Returns 0 if it is left to protobuf. */
static int prepare_entry(PyObject *obj, log_entry *out) {
    if (!obj || !PyTuple_Check(obj) || PyTuple_Size(obj) < ENTRY_FIELDS) return 0;
    PyObject *data = PyTuple_GetItem(obj, DATA - 1);
    if (!PyBytes_Check(data)) return 0;
    out->data = (const uint8_t *)PyBytes_AsString(data);
    out->data_bytes = (size_t)PyBytes_Size(data);
    out->encoded_bytes = out->data_bytes ? delimited_bytes(out->data_bytes) : 0;
    for (int field = INDEX; field <= KIND; field++) {
        uint64_t *value = &out->fields[field];
        if (!to_uint(PyTuple_GetItem(obj, field - 1), field == KIND ? UINT32_MAX : UINT64_MAX, value)) return 0;
        if (*value) out->encoded_bytes += 1 + varint_bytes(*value);
    }
    return 1;
}

static uint8_t *put_entry(uint8_t *p, const log_entry *entry) {
    *p++ = ENTRIES_TAG;
    p = put_varint(p, entry->encoded_bytes);
    for (int field = INDEX; field <= KIND; field++) p = put_varint_field(p, field, entry->fields[field]);
    if (!entry->data_bytes) return p;
    *p++ = DATA_TAG;
    p = put_varint(p, entry->data_bytes);
    memcpy(p, entry->data, entry->data_bytes);
    return p + entry->data_bytes;
}

static PyObject *encode_message(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, MESSAGE_FIELDS)) return NULL;
    uint8_t scalars[MESSAGE_FIELDS * (1 + VARINT_BYTES_MAX)], *end = scalars;
    for (int field = TYPE; field <= FORCE; field++) {
        uint64_t value;
        if (field == ENTRIES) continue;
        if (!to_uint(args[field - 1], field == TYPE ? UINT32_MAX : UINT64_MAX, &value)) return Py_NewRef(Py_None);
        end = put_varint_field(end, field, value);
    }
    PyObject *entry_tuple = args[ENTRIES - 1];
    Py_ssize_t count = PyTuple_Check(entry_tuple) ? PyTuple_Size(entry_tuple) : ENTRIES_MAX + 1;
    if (count > ENTRIES_MAX) return Py_NewRef(Py_None);
    log_entry entries[ENTRIES_MAX];
    size_t size = (size_t)(end - scalars);
    for (Py_ssize_t i = 0; i < count; i++) {
        if (!prepare_entry(PyTuple_GetItem(entry_tuple, i), &entries[i])) return Py_NewRef(Py_None);
        size += delimited_bytes(entries[i].encoded_bytes);
        if (size > ENCODED_BYTES_MAX) return Py_NewRef(Py_None);
    }
    size_t message_bytes = delimited_bytes(size);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)delimited_bytes(message_bytes));
    if (!result) return NULL;
    uint8_t *p = (uint8_t *)PyBytes_AsString(result);
    *p++ = MESSAGES_TAG;
    p = put_varint(p, message_bytes);
    *p++ = RAFT_TAG;
    p = put_varint(p, size);
    memcpy(p, scalars, (size_t)(end - scalars));
    p += end - scalars;
    for (Py_ssize_t i = 0; i < count; i++) p = put_entry(p, &entries[i]);
    return result;
}

/* --- decoding */

typedef struct {
    const uint8_t *pos, *end;
} span;

typedef struct {
    PyObject *message_type, *entry_type;
    PyObject *message_types, *entry_kinds; /* enum members by number; None if left to protobuf */
    newfunc tuple_new;
} python_types;

static int read_varint(span *in, uint64_t *value) {
    *value = 0;
    for (unsigned shift = 0; in->pos < in->end && shift < 64; shift += 7) {
        uint8_t byte = *in->pos++;
        if (shift == 63 && byte > 1) return 0;
        *value |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80) return 1;
    }
    return 0;
}

/* Reads a length-delimited field. Returns 0 if the next field has a different tag or is truncated. */
static int read_delimited(span *in, int tag, span *content) {
    uint64_t size;
    if (in->pos == in->end || *in->pos != tag) return 0;
    in->pos++;
    if (!read_varint(in, &size) || size > (uint64_t)(in->end - in->pos)) return 0;
    content->pos = in->pos;
    content->end = in->pos = in->pos + size;
    return 1;
}

/* Reads varint fields up to the first field of another wire type. Field numbers must be strictly ascending, as protobuf
   writes them. */
static int read_varint_fields(span *in, int *previous_field, int field_max, uint64_t *fields) {
    while (in->pos < in->end && !(*in->pos & 7)) {
        int field = *in->pos >> 3;
        if (*in->pos >= 0x80 || field <= *previous_field || field > field_max) return 0;
        in->pos++;
        if (!read_varint(in, &fields[field])) return 0;
        *previous_field = field;
    }
    return 1;
}

/* Returns a borrowed reference to an enum member, or NULL if the value is unknown or left to protobuf. */
static PyObject *enum_member(PyObject *members, uint64_t value) {
    if (value >= (uint64_t)PyTuple_Size(members)) return NULL;
    PyObject *member = PyTuple_GetItem(members, (Py_ssize_t)value);
    return member == Py_None ? NULL : member;
}

static int decode_entry(span content, log_entry *out) {
    int field = 0;
    memset(out, 0, sizeof *out);
    if (!read_varint_fields(&content, &field, KIND, out->fields)) return 0;
    span data = {NULL, NULL};
    if (content.pos < content.end && !read_delimited(&content, DATA_TAG, &data)) return 0;
    out->data = data.pos;
    out->data_bytes = (size_t)(data.end - data.pos);
    return content.pos == content.end;
}

/* Builds an `Entry` as `tuple.__new__` does, bypassing the Python constructor of the named tuple. */
static PyObject *build_entry(const python_types *types, const log_entry *entry) {
    PyObject *data = PyBytes_FromStringAndSize((const char *)entry->data, (Py_ssize_t)entry->data_bytes);
    PyObject *items = Py_BuildValue("((KKONi))", entry->fields[INDEX], entry->fields[ENTRY_TERM],
                                    enum_member(types->entry_kinds, entry->fields[KIND]), data, 0);
    if (!items) return NULL;
    PyObject *result = types->tuple_new((PyTypeObject *)types->entry_type, items, NULL);
    Py_DECREF(items);
    return result;
}

static PyObject *build_message(
    const python_types *types, const uint64_t *fields, const log_entry *entries, Py_ssize_t count) {
    PyObject *entry_tuple = PyTuple_New(count);
    for (Py_ssize_t i = 0; entry_tuple && i < count; i++) {
        PyObject *entry = build_entry(types, &entries[i]);
        if (!entry || PyTuple_SetItem(entry_tuple, i, entry) < 0) {
            Py_DECREF(entry_tuple);
            entry_tuple = NULL;
        }
    }
    if (!entry_tuple) return NULL;
    PyObject *args = Py_BuildValue(
        "(OKKKKKNKOKKKO)", enum_member(types->message_types, fields[TYPE]), fields[TO], fields[SENDER], fields[TERM],
        fields[LOG_INDEX], fields[LOG_TERM], entry_tuple, fields[COMMIT], fields[REJECT] ? Py_True : Py_False,
        fields[HINT_INDEX], fields[HINT_TERM], fields[CONTEXT], fields[FORCE] ? Py_True : Py_False);
    if (!args) return NULL;
    PyObject *message = PyObject_CallObject(types->message_type, args);
    Py_DECREF(args);
    return message;
}

/* Applies the checks of `decode_message` in `server/peers/codec.py`, which reports the check that a message fails. */
static int message_is_valid(
    const python_types *types, const uint64_t *fields, const log_entry *entries, Py_ssize_t count) {
    if (!enum_member(types->message_types, fields[TYPE]) || !fields[TO] || !fields[SENDER]) return 0;
    if (fields[REJECT] > 1 || fields[FORCE] > 1) return 0;
    uint64_t index = fields[LOG_INDEX], term = fields[LOG_TERM];
    for (Py_ssize_t i = 0; i < count; i++) {
        const uint64_t *entry = entries[i].fields;
        if (index == UINT64_MAX || entry[INDEX] != index + 1 || entry[ENTRY_TERM] < term ||
            entry[ENTRY_TERM] > fields[TERM])
            return 0;
        if (!enum_member(types->entry_kinds, entry[KIND])) return 0;
        index++;
        term = entry[ENTRY_TERM];
    }
    return 1;
}

/* Decodes one PeerMessage. Returns None if it is left to protobuf. */
static PyObject *decode_message(const python_types *types, span batch_field) {
    span raft, content;
    if (!read_delimited(&batch_field, RAFT_TAG, &raft) || batch_field.pos != batch_field.end) return Py_NewRef(Py_None);
    uint64_t fields[MESSAGE_FIELDS + 1] = {0};
    log_entry entries[ENTRIES_MAX];
    int field = 0;
    Py_ssize_t count = 0;
    if (!read_varint_fields(&raft, &field, FORCE, fields)) return Py_NewRef(Py_None);
    for (; raft.pos < raft.end; count++) {
        if (count == ENTRIES_MAX || !read_delimited(&raft, ENTRIES_TAG, &content)) return Py_NewRef(Py_None);
        if (!decode_entry(content, &entries[count])) return Py_NewRef(Py_None);
    }
    if (fields[ENTRIES] || !message_is_valid(types, fields, entries, count)) return Py_NewRef(Py_None);
    return build_message(types, fields, entries, count);
}

/* Returns a list of messages, None if any of them is left to protobuf, or NULL with an exception set. */
static PyObject *decode_messages(const python_types *types, span batch) {
    PyObject *messages = PyList_New(0);
    while (messages && batch.pos < batch.end) {
        span field;
        PyObject *message =
            read_delimited(&batch, MESSAGES_TAG, &field) ? decode_message(types, field) : Py_NewRef(Py_None);
        if (message && message != Py_None && PyList_Append(messages, message) == 0) {
            Py_DECREF(message);
            continue;
        }
        Py_DECREF(messages);
        if (message == Py_None) return message;
        Py_XDECREF(message);
        return NULL;
    }
    return messages;
}

static PyObject *decode_batch(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    python_types types;
    if (!PyArg_ParseTuple(args[1], "OOO!O!", &types.message_type, &types.entry_type, &PyTuple_Type,
                          &types.message_types, &PyTuple_Type, &types.entry_kinds))
        return NULL;
    if (!PyType_Check(types.entry_type) || !PyType_IsSubtype((PyTypeObject *)types.entry_type, &PyTuple_Type)) {
        PyErr_SetString(PyExc_TypeError, "entry class must be a tuple subclass");
        return NULL;
    }
    types.tuple_new = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    buffer_set bufs = {.count = 0};
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, args[0], 0, &size);
    if (!data) return NULL;
    return release_buffers(&bufs, decode_messages(&types, (span){data, data + size}));
}

#define FASTCALL_METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef message_methods[] = {FASTCALL_METHOD(encode_message), FASTCALL_METHOD(decode_batch), {NULL, NULL, 0, NULL}};
