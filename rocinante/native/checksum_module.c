/* Python bindings for checksum.h, crc32c.h and search.h. */
#include "glue.h"

#include "checksum.h"
#include "crc32c.h"
#include "search.h"

enum { CRC_BYTES_PER_RECORD = 512 }; /* checksumming this many bytes takes as long as processing one record */

static PyObject *supports_crc32(PyObject *module, PyObject *unused) {
    (void)module, (void)unused;
    return PyBool_FromLong(checksum_is_supported());
}

static PyObject *crc32(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (nargs != 1 && !check_arg_count(nargs, 2)) return NULL;
    unsigned long seed = nargs == 2 ? PyLong_AsUnsignedLong(args[1]) : 0;
    if (PyErr_Occurred()) return NULL;
    if (!checksum_is_supported()) {
        PyErr_SetString(PyExc_NotImplementedError, "crc32 is not supported on this CPU");
        return NULL;
    }
    buffer_set bufs = {.count = 0};
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, args[0], 0, &size);
    if (!data) return NULL;
    RELEASE_GIL_IF_LARGE(size / CRC_BYTES_PER_RECORD);
    uint32_t crc = checksum(data, size, (uint32_t)seed);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyLong_FromUnsignedLong(crc));
}

static PyObject *py_crc32c(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    unsigned long seed = PyLong_AsUnsignedLong(args[1]);
    if (PyErr_Occurred()) return NULL;
    buffer_set bufs = {.count = 0};
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, args[0], 0, &size);
    if (!data) return NULL;
    RELEASE_GIL_IF_LARGE(size / 16); /* CRC-32C is slower than CRC-32 */
    uint32_t crc = crc32c(data, size, (uint32_t)seed);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyLong_FromUnsignedLong(crc));
}

static PyObject *search(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 6)) return NULL;
    size_t key_bytes = PyLong_AsSize_t(args[1]), first = PyLong_AsSize_t(args[2]), stop = PyLong_AsSize_t(args[3]);
    if (PyErr_Occurred()) return NULL;
    buffer_set bufs = {.count = 0};
    size_t keys_bytes, patterns_bytes, rows_bytes;
    const uint8_t *keys, *patterns;
    uint8_t *rows;
    if (!(keys = acquire_buffer(&bufs, args[0], 0, &keys_bytes)) ||
        !(patterns = acquire_buffer(&bufs, args[4], 0, &patterns_bytes)) ||
        !(rows = acquire_buffer(&bufs, args[5], 1, &rows_bytes)))
        return release_buffers(&bufs, NULL);
    if (!key_bytes || key_bytes % 8 || key_bytes > keys_bytes || patterns_bytes % (2 * key_bytes)) {
        PyErr_SetString(PyExc_ValueError, "invalid key width, or keys or patterns that do not match it");
        return release_buffers(&bufs, NULL);
    }
    if (first > stop || stop > keys_bytes / key_bytes || rows_bytes / 8 < stop - first) {
        PyErr_SetString(PyExc_IndexError, "row range is out of bounds or exceeds the output buffer");
        return release_buffers(&bufs, NULL);
    }
    RELEASE_GIL_IF_LARGE(stop - first);
    size_t match_count = search_keys(keys, key_bytes, first, stop, patterns, patterns_bytes / (2 * key_bytes), rows);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyLong_FromSize_t(match_count));
}

#define FASTCALL_METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef checksum_methods[] = {
    {"supports_crc32", supports_crc32, METH_NOARGS, NULL},
    FASTCALL_METHOD(crc32),
    {"crc32c", (PyCFunction)(void (*)(void))py_crc32c, METH_FASTCALL, NULL},
    FASTCALL_METHOD(search),
    {NULL, NULL, 0, NULL},
};
