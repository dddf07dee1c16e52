/* Encodes and decodes Raft's messages between nodes, in the form of server/peers/codec.py. Both functions return None for a
   message that is long, or has another form. protobuf then reads or writes it, and says what is wrong with it. */
#include "glue.h"

#include "protobuf.h"

enum { FIELDS = 13, ENTRY_FIELDS = 4, ENTRIES_MAX = 64, VARINT_BYTES_MAX = 10, ENCODED_BYTES_MAX = 120 * 1024 };
/* The fields of a RaftMessage, by their numbers in peer.proto. A Message has them in the same order. */
enum { TYPE = 1, TO, SENDER, TERM, LOG_INDEX, LOG_TERM, ENTRIES, COMMIT, REJECT, HINT_INDEX, HINT_TERM, CONTEXT, FORCE };
/* The fields of a LogEntryFrame, and of an Entry. */
enum { INDEX = 1, ENTRY_TERM, KIND, DATA };
/* Field 2 of a PeerBatch is a PeerMessage, whose field 1 is a RaftMessage. */
enum { MESSAGES_TAG = 2 << 3 | DELIMITED, RAFT_TAG = 1 << 3 | DELIMITED };
enum { ENTRIES_TAG = ENTRIES << 3 | DELIMITED, DATA_TAG = DATA << 3 | DELIMITED };

typedef struct {
    uint64_t numbers[ENTRY_FIELDS];
    const uint8_t *data;
    size_t data_bytes;
    size_t bytes; /* encoded, without its tag and length */
} entry;

/* --- writing */

/* Whether it is a number from 0 to `most`. */
static int is_number(PyObject *given, uint64_t most, uint64_t *number) {
    if (!PyLong_Check(given)) return 0;
    *number = PyLong_AsUnsignedLongLong(given);
    if (*number != UINT64_MAX || !PyErr_Occurred()) return *number <= most;
    PyErr_Clear();
    return 0;
}

static int measure_entry(PyObject *given, entry *found) {
    if (!given || !PyTuple_Check(given) || PyTuple_Size(given) < ENTRY_FIELDS) return 0;
    PyObject *data = PyTuple_GetItem(given, DATA - 1);
    if (!PyBytes_Check(data)) return 0;
    found->data = (const uint8_t *)PyBytes_AsString(data);
    found->data_bytes = (size_t)PyBytes_Size(data);
    found->bytes = found->data_bytes ? delimited_bytes(found->data_bytes) : 0;
    for (int field = INDEX; field <= KIND; field++) {
        uint64_t *number = &found->numbers[field];
        if (!is_number(PyTuple_GetItem(given, field - 1), field == KIND ? UINT32_MAX : UINT64_MAX, number)) return 0;
        if (*number) found->bytes += 1 + varint_bytes(*number);
    }
    return 1;
}

static uint8_t *put_entry(uint8_t *at, const entry *written) {
    *at++ = ENTRIES_TAG;
    at = put_varint(at, written->bytes);
    for (int field = INDEX; field <= KIND; field++) at = put_field(at, field, written->numbers[field]);
    if (!written->data_bytes) return at;
    *at++ = DATA_TAG;
    at = put_varint(at, written->data_bytes);
    memcpy(at, written->data, written->data_bytes);
    return at + written->data_bytes;
}

static PyObject *encode_message(PyObject *module, PyObject *const *given, Py_ssize_t given_count) {
    (void)module;
    if (!takes(given_count, FIELDS)) return NULL;
    uint8_t head[FIELDS * (1 + VARINT_BYTES_MAX)], *end = head;
    for (int field = TYPE; field <= FORCE; field++) {
        uint64_t number;
        if (field == ENTRIES) continue;
        if (!is_number(given[field - 1], field == TYPE ? UINT32_MAX : UINT64_MAX, &number)) return Py_NewRef(Py_None);
        end = put_field(end, field, number);
    }
    PyObject *list = given[ENTRIES - 1];
    Py_ssize_t count = PyTuple_Check(list) ? PyTuple_Size(list) : ENTRIES_MAX + 1;
    if (count > ENTRIES_MAX) return Py_NewRef(Py_None);
    entry entries[ENTRIES_MAX];
    size_t bytes = (size_t)(end - head);
    for (Py_ssize_t n = 0; n < count; n++) {
        if (!measure_entry(PyTuple_GetItem(list, n), &entries[n])) return Py_NewRef(Py_None);
        bytes += delimited_bytes(entries[n].bytes);
        if (bytes > ENCODED_BYTES_MAX) return Py_NewRef(Py_None);
    }
    size_t message_bytes = delimited_bytes(bytes);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)delimited_bytes(message_bytes));
    if (!result) return NULL;
    uint8_t *at = (uint8_t *)PyBytes_AsString(result);
    *at++ = MESSAGES_TAG;
    at = put_varint(at, message_bytes);
    *at++ = RAFT_TAG;
    at = put_varint(at, bytes);
    memcpy(at, head, (size_t)(end - head));
    at += end - head;
    for (Py_ssize_t n = 0; n < count; n++) at = put_entry(at, &entries[n]);
    return result;
}

/* --- reading */

typedef struct {
    const uint8_t *at, *end;
} span;

typedef struct {
    PyObject *message, *entry; /* the classes */
    PyObject *types, *kinds;   /* their members by number; None for those that are left to protobuf */
    newfunc new_tuple;
} classes;

static int take_varint(span *from, uint64_t *number) {
    *number = 0;
    for (unsigned shift = 0; from->at < from->end && shift < 64; shift += 7) {
        uint8_t byte = *from->at++;
        if (shift == 63 && byte > 1) return 0;
        *number |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80) return 1;
    }
    return 0;
}

/* The content of a field that begins with this tag. */
static int take_delimited(span *from, int tag, span *content) {
    uint64_t bytes;
    if (from->at == from->end || *from->at != tag) return 0;
    from->at++;
    if (!take_varint(from, &bytes) || bytes > (uint64_t)(from->end - from->at)) return 0;
    content->at = from->at;
    content->end = from->at = from->at + bytes;
    return 1;
}

/* Reads the numbers of ascending fields, up to the first field of another kind. Each field stands once, as protobuf
   writes it. */
static int take_numbers(span *from, int *before, int last, uint64_t *numbers) {
    while (from->at < from->end && !(*from->at & 7)) {
        int field = *from->at >> 3;
        if (*from->at >= 0x80 || field <= *before || field > last) return 0;
        from->at++;
        if (!take_varint(from, &numbers[field])) return 0;
        *before = field;
    }
    return 1;
}

/* The member of an enumeration, borrowed; NULL if there is none, or if it is left to protobuf. */
static PyObject *member(PyObject *members, uint64_t number) {
    if (number >= (uint64_t)PyTuple_Size(members)) return NULL;
    PyObject *found = PyTuple_GetItem(members, (Py_ssize_t)number);
    return found == Py_None ? NULL : found;
}

static int read_entry(span content, entry *found) {
    int field = 0;
    memset(found, 0, sizeof *found);
    if (!take_numbers(&content, &field, KIND, found->numbers)) return 0;
    span data = {NULL, NULL};
    if (content.at < content.end && !take_delimited(&content, DATA_TAG, &data)) return 0;
    found->data = data.at;
    found->data_bytes = (size_t)(data.end - data.at);
    return content.at == content.end;
}

/* Makes an Entry as `tuple.__new__` does, without the Python code of a named tuple. */
static PyObject *make_entry(const classes *known, const entry *read) {
    PyObject *data = PyBytes_FromStringAndSize((const char *)read->data, (Py_ssize_t)read->data_bytes);
    PyObject *items = Py_BuildValue("((KKONi))", read->numbers[INDEX], read->numbers[ENTRY_TERM],
                                    member(known->kinds, read->numbers[KIND]), data, 0);
    if (!items) return NULL;
    PyObject *made = known->new_tuple((PyTypeObject *)known->entry, items, NULL);
    Py_DECREF(items);
    return made;
}

static PyObject *make_message(const classes *known, const uint64_t *numbers, const entry *entries, Py_ssize_t count) {
    PyObject *list = PyTuple_New(count);
    for (Py_ssize_t n = 0; list && n < count; n++) {
        PyObject *made = make_entry(known, &entries[n]);
        if (!made || PyTuple_SetItem(list, n, made) < 0) {
            Py_DECREF(list);
            list = NULL;
        }
    }
    if (!list) return NULL;
    PyObject *fields = Py_BuildValue(
        "(OKKKKKNKOKKKO)", member(known->types, numbers[TYPE]), numbers[TO], numbers[SENDER], numbers[TERM],
        numbers[LOG_INDEX], numbers[LOG_TERM], list, numbers[COMMIT], numbers[REJECT] ? Py_True : Py_False,
        numbers[HINT_INDEX], numbers[HINT_TERM], numbers[CONTEXT], numbers[FORCE] ? Py_True : Py_False);
    if (!fields) return NULL;
    PyObject *message = PyObject_CallObject(known->message, fields);
    Py_DECREF(fields);
    return message;
}

/* Checks the rules of `decode_message` in server/peers/codec.py, which names the rule that a message breaks. */
static int keeps_rules(const classes *known, const uint64_t *numbers, const entry *entries, Py_ssize_t count) {
    if (!member(known->types, numbers[TYPE]) || !numbers[TO] || !numbers[SENDER]) return 0;
    if (numbers[REJECT] > 1 || numbers[FORCE] > 1) return 0;
    uint64_t index = numbers[LOG_INDEX], term = numbers[LOG_TERM];
    for (Py_ssize_t n = 0; n < count; n++) {
        const uint64_t *of = entries[n].numbers;
        if (index == UINT64_MAX || of[INDEX] != index + 1 || of[ENTRY_TERM] < term || of[ENTRY_TERM] > numbers[TERM])
            return 0;
        if (!member(known->kinds, of[KIND])) return 0;
        index++;
        term = of[ENTRY_TERM];
    }
    return 1;
}

/* Returns None for a message of another form. */
static PyObject *read_message(const classes *known, span batch_field) {
    span raft, content;
    if (!take_delimited(&batch_field, RAFT_TAG, &raft) || batch_field.at != batch_field.end) return Py_NewRef(Py_None);
    uint64_t numbers[FIELDS + 1] = {0};
    entry entries[ENTRIES_MAX];
    int field = 0;
    Py_ssize_t count = 0;
    if (!take_numbers(&raft, &field, FORCE, numbers)) return Py_NewRef(Py_None);
    for (; raft.at < raft.end; count++) {
        if (count == ENTRIES_MAX || !take_delimited(&raft, ENTRIES_TAG, &content)) return Py_NewRef(Py_None);
        if (!read_entry(content, &entries[count])) return Py_NewRef(Py_None);
    }
    if (numbers[ENTRIES] || !keeps_rules(known, numbers, entries, count)) return Py_NewRef(Py_None);
    return make_message(known, numbers, entries, count);
}

/* A list of messages; None where one of them has another form, and NULL with an exception. */
static PyObject *read_batch(const classes *known, span batch) {
    PyObject *messages = PyList_New(0);
    while (messages && batch.at < batch.end) {
        span field;
        PyObject *message =
            take_delimited(&batch, MESSAGES_TAG, &field) ? read_message(known, field) : Py_NewRef(Py_None);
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

static PyObject *decode_batch(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 2)) return NULL;
    classes known;
    if (!PyArg_ParseTuple(given[1], "OOO!O!", &known.message, &known.entry, &PyTuple_Type, &known.types, &PyTuple_Type,
                          &known.kinds))
        return NULL;
    if (!PyType_Check(known.entry) || !PyType_IsSubtype((PyTypeObject *)known.entry, &PyTuple_Type)) {
        PyErr_SetString(PyExc_TypeError, "the class of entries is no tuple");
        return NULL;
    }
    known.new_tuple = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    buffers held = {.count = 0};
    size_t bytes;
    const uint8_t *at = hold(&held, given[0], 0, &bytes);
    if (!at) return NULL;
    return let_go(&held, read_batch(&known, (span){at, at + bytes}));
}

#define FAST(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef message_methods[] = {FAST(encode_message), FAST(decode_batch), {NULL, NULL, 0, NULL}};
