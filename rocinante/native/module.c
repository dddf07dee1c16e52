/* Module initialization and the helpers declared in glue.h. `_compiled.pyi` documents the Python API. */
#include "glue.h"

#include "crc32c.h"
#include "rows.h"

#ifndef SOURCES
#error "SOURCES must be defined as the source hash; build with setup.py"
#endif

uint8_t *acquire_buffer(buffer_set *bufs, PyObject *object, int writable, size_t *size) {
    Py_buffer *view = &bufs->views[bufs->count];
    if (PyObject_GetBuffer(object, view, writable ? PyBUF_WRITABLE : PyBUF_SIMPLE) < 0) return NULL;
    bufs->count++;
    *size = (size_t)view->len;
    static uint8_t empty[1];
    return view->buf ? view->buf : empty;
}

const uint8_t *acquire_strided(buffer_set *bufs, PyObject *object, size_t width, size_t *count, ptrdiff_t *stride) {
    Py_buffer *view = &bufs->views[bufs->count];
    if (PyObject_GetBuffer(object, view, PyBUF_STRIDED_RO) < 0) return NULL;
    bufs->count++;
    *stride = (ptrdiff_t)width;
    *count = (size_t)view->len / width;
    if (view->ndim == 1 && (size_t)view->itemsize == width) {
        if (*count) *stride = view->strides[0];
    } else if ((size_t)view->len % width || !PyBuffer_IsContiguous(view, 'C')) {
        PyErr_Format(PyExc_ValueError, "expected items of %zu bytes", width);
        return NULL;
    }
    static const uint8_t empty[1];
    return view->buf ? view->buf : empty;
}

PyObject *release_buffers(buffer_set *bufs, PyObject *result) {
    while (bufs->count) PyBuffer_Release(&bufs->views[--bufs->count]);
    return result;
}

void *alloc_object(PyTypeObject *type) {
    allocfunc tp_alloc = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
    return tp_alloc(type, 0);
}

void free_object(PyObject *object) {
    PyTypeObject *type = Py_TYPE(object);
    freefunc tp_free = (freefunc)PyType_GetSlot(type, Py_tp_free);
    tp_free(object);
    Py_DECREF(type);
}

int check_arg_count(Py_ssize_t nargs, Py_ssize_t expected) {
    if (nargs == expected) return 1;
    PyErr_Format(PyExc_TypeError, "got %zd arguments, expected %zd", nargs, expected);
    return 0;
}

static int add_type(PyObject *module, const char *name, PyType_Spec *spec) {
    PyObject *type = PyType_FromModuleAndSpec(module, spec, NULL);
    int status = type ? PyModule_AddObjectRef(module, name, type) : -1;
    Py_XDECREF(type);
    return status;
}

static int module_exec(PyObject *module) {
    crc32c_init();
    if (add_type(module, "Index", &index_spec) < 0 || add_type(module, "NativeLevelDb", &leveldb_spec) < 0) return -1;
    if (add_type(module, "NativeWalWriter", &wal_writer_spec) < 0 ||
        add_type(module, "NativeVersionCache", &version_cache_spec) < 0)
        return -1;
    if (add_type(module, "SnapshotScanner", &snapshot_scanner_spec) < 0 ||
        add_type(module, "PositionScanner", &position_scanner_spec) < 0)
        return -1;
    if (add_type(module, "DataFrameCodec", &data_frame_codec_spec) < 0) return -1;
    if (add_type(module, "RevisionScanner", &revision_scanner_spec) < 0) return -1;
    if (PyModule_AddFunctions(module, checksum_methods) < 0 || PyModule_AddFunctions(module, change_methods) < 0)
        return -1;
    if (PyModule_AddFunctions(module, log_methods) < 0 || PyModule_AddFunctions(module, message_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, write_methods) < 0 || PyModule_AddFunctions(module, flow_key_methods) < 0)
        return -1;
    if (PyModule_AddFunctions(module, stick_update_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, log_command_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, flow_deletion_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, flow_round_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, flow_write_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, flow_object_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, flow_request_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, direct_frame_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, netlink_event_methods) < 0) return -1;
    return PyModule_AddStringConstant(module, "SOURCES", SOURCES);
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, module_exec}, {0, NULL}};
static struct PyModuleDef module_def = {
    PyModuleDef_HEAD_INIT, "_compiled", "See rocinante.native.", 0, batch_methods, slots, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__compiled(void) { return PyModuleDef_Init(&module_def); }
