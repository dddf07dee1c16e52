/* Encodes WAL frames in the format that `storage/wal_format.py` describes. */
#include "glue.h"

#include "bytes.h"
#include "checksum.h"

enum { ENCODE_FRAME_ARGS = 5, STATE_FIELDS = 5, HARD_STATE_FIELDS = 3, ENTRY_FIELDS = 4, STATE_U64_FIELDS = 6 };
enum {
    FRAME_HEADER_BYTES = 36,
    STATE_BYTES = 56,
    COUNT_BYTES = 4,
    ENTRY_HEADER_BYTES = 17,
    FRAME_BYTES_MAX = 128 * 1024
};

/* Reads an unsigned integer from a tuple of at least `count` items. Returns 0 with an exception set on failure. */
static int get_u64(PyObject *tuple, Py_ssize_t count, Py_ssize_t position, uint64_t *out) {
    if (!PyTuple_Check(tuple) || PyTuple_Size(tuple) < count) {
        PyErr_Format(PyExc_TypeError, "expected a tuple of %zd fields", count);
        return 0;
    }
    *out = PyLong_AsUnsignedLongLong(PyTuple_GetItem(tuple, position));
    return *out != UINT64_MAX || !PyErr_Occurred();
}

/* Writes the log state and the length of the metadata. Returns a pointer past them, or NULL with an exception set. */
static uint8_t *put_state(uint8_t *p, PyObject *state, size_t meta_bytes) {
    uint64_t values[1 + STATE_U64_FIELDS];
    for (int i = 0; i < STATE_FIELDS - 1; i++)
        if (!get_u64(state, STATE_FIELDS, i, &values[i])) return NULL;
    PyObject *hard_state = PyTuple_GetItem(state, STATE_FIELDS - 1);
    for (int i = 0; i < HARD_STATE_FIELDS; i++)
        if (!get_u64(hard_state, HARD_STATE_FIELDS, i, &values[STATE_FIELDS - 1 + i])) return NULL;
    store_be32(p, (uint32_t)values[0]);
    p += 4;
    for (int i = 1; i <= STATE_U64_FIELDS; i++, p += 8) store_be64(p, values[i]);
    store_be32(p, (uint32_t)meta_bytes);
    return p + 4;
}

/* Writes the term, kind and length of every entry, followed by the data of every entry. Returns 0 with an exception set
   on failure. */
static int put_entries(uint8_t *p, PyObject *entries, Py_ssize_t count, const uint8_t *end) {
    uint8_t *data = p + ENTRY_HEADER_BYTES * count;
    for (Py_ssize_t i = 0; i < count; i++, p += ENTRY_HEADER_BYTES) {
        PyObject *entry = PyTuple_GetItem(entries, i);
        uint64_t term, kind;
        char *src;
        Py_ssize_t size;
        if (!get_u64(entry, ENTRY_FIELDS, 1, &term) || !get_u64(entry, ENTRY_FIELDS, 2, &kind)) return 0;
        if (PyBytes_AsStringAndSize(PyTuple_GetItem(entry, 3), &src, &size) < 0) return 0;
        store_be64(p, term);
        p[8] = (uint8_t)kind;
        store_be64(p + 9, (uint64_t)size);
        if (size > end - data) {
            PyErr_SetString(PyExc_ValueError, "entries do not match the frame size");
            return 0;
        }
        memcpy(data, src, (size_t)size);
        data += size;
    }
    if (data != end) PyErr_SetString(PyExc_ValueError, "entries do not match the frame size");
    return data == end;
}

/* Returns the encoded size of the entries, or -1 with an exception set. */
static Py_ssize_t entries_size(PyObject *entries, Py_ssize_t count) {
    Py_ssize_t size = ENTRY_HEADER_BYTES * count;
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *entry = PyTuple_GetItem(entries, i);
        PyObject *data = PyTuple_Check(entry) && PyTuple_Size(entry) >= ENTRY_FIELDS ? PyTuple_GetItem(entry, 3) : NULL;
        if (!data || !PyBytes_Check(data)) {
            PyErr_SetString(PyExc_TypeError, "expected an entry whose data is bytes");
            return -1;
        }
        size += PyBytes_Size(data);
    }
    return size;
}

static PyObject *encode_frame(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    char *meta;
    Py_ssize_t meta_bytes;
    if (!check_arg_count(nargs, ENCODE_FRAME_ARGS) || PyBytes_AsStringAndSize(args[3], &meta, &meta_bytes) < 0)
        return NULL;
    uint64_t segment_nonce = PyLong_AsUnsignedLongLong(args[0]), sequence = PyLong_AsUnsignedLongLong(args[1]);
    if (PyErr_Occurred()) return NULL;
    if (!checksum_is_supported() || !PyTuple_Check(args[4])) return Py_NewRef(Py_None);
    Py_ssize_t count = PyTuple_Size(args[4]), entries_bytes = entries_size(args[4], count);
    if (entries_bytes < 0) return NULL;
    Py_ssize_t body_bytes = STATE_BYTES + meta_bytes + COUNT_BYTES + entries_bytes;
    if (FRAME_HEADER_BYTES + body_bytes >= FRAME_BYTES_MAX) return Py_NewRef(Py_None);
    PyObject *result = PyBytes_FromStringAndSize(NULL, FRAME_HEADER_BYTES + body_bytes);
    if (!result) return NULL;
    uint8_t *header = (uint8_t *)PyBytes_AsString(result), *body = header + FRAME_HEADER_BYTES;
    uint8_t *p = put_state(body, args[2], (size_t)meta_bytes);
    if (p) {
        memcpy(p, meta, (size_t)meta_bytes);
        store_be32(p + meta_bytes, (uint32_t)count);
        p = put_entries(p + meta_bytes + COUNT_BYTES, args[4], count, body + body_bytes) ? p : NULL;
    }
    if (!p) {
        Py_DECREF(result);
        return NULL;
    }
    memcpy(header + 4, "FRAM", 4);
    store_be64(header + 8, segment_nonce);
    store_be64(header + 16, sequence);
    store_be64(header + 24, (uint64_t)body_bytes);
    store_be32(header + 32, checksum(body, (size_t)body_bytes, 0));
    store_be32(header, checksum(header + 4, FRAME_HEADER_BYTES - 4, 0));
    return result;
}

PyMethodDef log_methods[] = {
    {"encode_frame", (PyCFunction)(void (*)(void))encode_frame, METH_FASTCALL, NULL}, {NULL, NULL, 0, NULL}};
