/* Encodes the writes of the log, in the form of storage/wal_format.py. */
#include "glue.h"

#include "bytes.h"
#include "checksum.h"

enum { ARGUMENTS = 5, STATE_FIELDS = 5, HARD_FIELDS = 3, ENTRY_FIELDS = 4, NUMBERS = 6 };
enum { HEAD_BYTES = 36, FIXED_BYTES = 56, COUNT_BYTES = 4, ENTRY_BYTES = 17, FRAME_BYTES_MAX = 128 * 1024 };

/* A number in a tuple that should have this many fields. Returns 0 with an exception if it is anything else. */
static int number_at(PyObject *fields, Py_ssize_t count, Py_ssize_t at, uint64_t *number) {
    if (!PyTuple_Check(fields) || PyTuple_Size(fields) < count) {
        PyErr_Format(PyExc_TypeError, "a tuple of %zd fields is expected", count);
        return 0;
    }
    *number = PyLong_AsUnsignedLongLong(PyTuple_GetItem(fields, at));
    return *number != UINT64_MAX || !PyErr_Occurred();
}

/* Writes the numbers of the state. Returns the place after them; NULL with an exception. */
static uint8_t *put_state(uint8_t *at, PyObject *state, size_t meta_bytes) {
    uint64_t numbers[1 + NUMBERS];
    for (int n = 0; n < STATE_FIELDS - 1; n++)
        if (!number_at(state, STATE_FIELDS, n, &numbers[n])) return NULL;
    PyObject *hard = PyTuple_GetItem(state, STATE_FIELDS - 1);
    for (int n = 0; n < HARD_FIELDS; n++)
        if (!number_at(hard, HARD_FIELDS, n, &numbers[STATE_FIELDS - 1 + n])) return NULL;
    put_big32(at, (uint32_t)numbers[0]);
    at += 4;
    for (int n = 1; n <= NUMBERS; n++, at += 8) put_big64(at, numbers[n]);
    put_big32(at, (uint32_t)meta_bytes);
    return at + 4;
}

/* Writes the entries: first their terms, kinds and lengths, then their data. Returns 0 with an exception. */
static int put_entries(uint8_t *at, PyObject *entries, Py_ssize_t count, const uint8_t *end) {
    uint8_t *data = at + ENTRY_BYTES * count;
    for (Py_ssize_t n = 0; n < count; n++, at += ENTRY_BYTES) {
        PyObject *entry = PyTuple_GetItem(entries, n);
        uint64_t term, kind;
        char *from;
        Py_ssize_t bytes;
        if (!number_at(entry, ENTRY_FIELDS, 1, &term) || !number_at(entry, ENTRY_FIELDS, 2, &kind)) return 0;
        if (PyBytes_AsStringAndSize(PyTuple_GetItem(entry, 3), &from, &bytes) < 0) return 0;
        put_big64(at, term);
        at[8] = (uint8_t)kind;
        put_big64(at + 9, (uint64_t)bytes);
        if (bytes > end - data) {
            PyErr_SetString(PyExc_ValueError, "the frame has another size");
            return 0;
        }
        memcpy(data, from, (size_t)bytes);
        data += bytes;
    }
    if (data != end) PyErr_SetString(PyExc_ValueError, "the frame has another size");
    return data == end;
}

/* The size of the entries in a frame; -1 with an exception. */
static Py_ssize_t measure(PyObject *entries, Py_ssize_t count) {
    Py_ssize_t bytes = ENTRY_BYTES * count;
    for (Py_ssize_t n = 0; n < count; n++) {
        PyObject *entry = PyTuple_GetItem(entries, n);
        PyObject *data = PyTuple_Check(entry) && PyTuple_Size(entry) >= ENTRY_FIELDS ? PyTuple_GetItem(entry, 3) : NULL;
        if (!data || !PyBytes_Check(data)) {
            PyErr_SetString(PyExc_TypeError, "an entry with its data is expected");
            return -1;
        }
        bytes += PyBytes_Size(data);
    }
    return bytes;
}

static PyObject *encode_frame(PyObject *module, PyObject *const *given, Py_ssize_t given_count) {
    (void)module;
    char *meta;
    Py_ssize_t meta_bytes;
    if (!takes(given_count, ARGUMENTS) || PyBytes_AsStringAndSize(given[3], &meta, &meta_bytes) < 0) return NULL;
    uint64_t use = PyLong_AsUnsignedLongLong(given[0]), sequence = PyLong_AsUnsignedLongLong(given[1]);
    if (PyErr_Occurred()) return NULL;
    if (!checksum_is_quick() || !PyTuple_Check(given[4])) return Py_NewRef(Py_None);
    Py_ssize_t count = PyTuple_Size(given[4]), entries_bytes = measure(given[4], count);
    if (entries_bytes < 0) return NULL;
    Py_ssize_t body_bytes = FIXED_BYTES + meta_bytes + COUNT_BYTES + entries_bytes;
    if (HEAD_BYTES + body_bytes >= FRAME_BYTES_MAX) return Py_NewRef(Py_None);
    PyObject *result = PyBytes_FromStringAndSize(NULL, HEAD_BYTES + body_bytes);
    if (!result) return NULL;
    uint8_t *head = (uint8_t *)PyBytes_AsString(result), *body = head + HEAD_BYTES;
    uint8_t *at = put_state(body, given[2], (size_t)meta_bytes);
    if (at) {
        memcpy(at, meta, (size_t)meta_bytes);
        put_big32(at + meta_bytes, (uint32_t)count);
        at = put_entries(at + meta_bytes + COUNT_BYTES, given[4], count, body + body_bytes) ? at : NULL;
    }
    if (!at) {
        Py_DECREF(result);
        return NULL;
    }
    memcpy(head + 4, "FRAM", 4);
    put_big64(head + 8, use);
    put_big64(head + 16, sequence);
    put_big64(head + 24, (uint64_t)body_bytes);
    put_big32(head + 32, checksum(body, (size_t)body_bytes, 0));
    put_big32(head, checksum(head + 4, HEAD_BYTES - 4, 0));
    return result;
}

PyMethodDef log_methods[] = {
    {"encode_frame", (PyCFunction)(void (*)(void))encode_frame, METH_FASTCALL, NULL}, {NULL, NULL, 0, NULL}};
