/* Python's side of checksum.h, crc32c.h and search.h. */
#include "glue.h"

#include "checksum.h"
#include "crc32c.h"
#include "search.h"

enum { BYTES_A_RECORD = 512 }; /* of a checksum: so many bytes take as long as a record does elsewhere */

static PyObject *supports_crc32(PyObject *module, PyObject *nothing) {
    (void)module, (void)nothing;
    return PyBool_FromLong(checksum_is_quick());
}

static PyObject *crc32(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (count != 1 && !takes(count, 2)) return NULL;
    unsigned long before = count == 2 ? PyLong_AsUnsignedLong(given[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (!checksum_is_quick()) {
        PyErr_SetString(PyExc_NotImplementedError, "this processor cannot");
        return NULL;
    }
    buffers held = {.count = 0};
    size_t bytes;
    const uint8_t *at = hold(&held, given[0], 0, &bytes);
    if (!at) return NULL;
    OTHERS_MAY_RUN(bytes / BYTES_A_RECORD);
    uint32_t sum = checksum(at, bytes, (uint32_t)before);
    OTHERS_WAIT;
    return let_go(&held, PyLong_FromUnsignedLong(sum));
}

static PyObject *crc32c_of(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 2)) return NULL;
    unsigned long before = PyLong_AsUnsignedLong(given[1]);
    if (PyErr_Occurred()) return NULL;
    buffers held = {.count = 0};
    size_t bytes;
    const uint8_t *at = hold(&held, given[0], 0, &bytes);
    if (!at) return NULL;
    OTHERS_MAY_RUN(bytes / 16); /* slower than the other one */
    uint32_t sum = crc32c(at, bytes, (uint32_t)before);
    OTHERS_WAIT;
    return let_go(&held, PyLong_FromUnsignedLong(sum));
}

static PyObject *search(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 6)) return NULL;
    size_t key_bytes = PyLong_AsSize_t(given[1]), first = PyLong_AsSize_t(given[2]), stop = PyLong_AsSize_t(given[3]);
    if (PyErr_Occurred()) return NULL;
    buffers held = {.count = 0};
    size_t keys_bytes, patterns_bytes, room;
    const uint8_t *keys, *patterns;
    uint8_t *found;
    if (!(keys = hold(&held, given[0], 0, &keys_bytes)) || !(patterns = hold(&held, given[4], 0, &patterns_bytes)) ||
        !(found = hold(&held, given[5], 1, &room)))
        return let_go(&held, NULL);
    if (!key_bytes || key_bytes % 8 || key_bytes > keys_bytes || patterns_bytes % (2 * key_bytes)) {
        PyErr_SetString(PyExc_ValueError, "these are no keys, or no patterns of them");
        return let_go(&held, NULL);
    }
    if (first > stop || stop > keys_bytes / key_bytes || room / 8 < stop - first) {
        PyErr_SetString(PyExc_IndexError, "there are no such rows, or there is no room for them");
        return let_go(&held, NULL);
    }
    OTHERS_MAY_RUN(stop - first);
    size_t hits = search_keys(keys, key_bytes, first, stop, patterns, patterns_bytes / (2 * key_bytes), found);
    OTHERS_WAIT;
    return let_go(&held, PyLong_FromSize_t(hits));
}

#define FAST(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef bulk_methods[] = {
    {"supports_crc32", supports_crc32, METH_NOARGS, NULL},
    FAST(crc32),
    {"crc32c", (PyCFunction)(void (*)(void))crc32c_of, METH_FASTCALL, NULL},
    FAST(search),
    {NULL, NULL, 0, NULL},
};
