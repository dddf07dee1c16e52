/* The module: its parts, and the buffers of its calls. `_compiled.pyi` says what each function does. */
#include "glue.h"

#include "crc32c.h"
#include "rows.h"

#ifndef SOURCES
#error "setup.py says of which sources this is made"
#endif

uint8_t *hold(buffers *held, PyObject *object, int writable, size_t *bytes) {
    Py_buffer *view = &held->views[held->count];
    if (PyObject_GetBuffer(object, view, writable ? PyBUF_WRITABLE : PyBUF_SIMPLE) < 0) return NULL;
    held->count++;
    *bytes = (size_t)view->len;
    static uint8_t nothing[1];
    return view->buf ? view->buf : nothing;
}

const uint8_t *hold_items(buffers *held, PyObject *object, size_t width, size_t *count, ptrdiff_t *stride) {
    Py_buffer *view = &held->views[held->count];
    if (PyObject_GetBuffer(object, view, PyBUF_STRIDED_RO) < 0) return NULL;
    held->count++;
    *stride = (ptrdiff_t)width;
    *count = (size_t)view->len / width;
    if (view->ndim == 1 && (size_t)view->itemsize == width) {
        if (*count) *stride = view->strides[0];
    } else if ((size_t)view->len % width || !PyBuffer_IsContiguous(view, 'C')) {
        PyErr_Format(PyExc_ValueError, "items of %zu bytes are expected", width);
        return NULL;
    }
    static const uint8_t nothing[1];
    return view->buf ? view->buf : nothing;
}

PyObject *let_go(buffers *held, PyObject *result) {
    while (held->count) PyBuffer_Release(&held->views[--held->count]);
    return result;
}

void *make_object(PyTypeObject *type) {
    allocfunc make = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
    return make(type, 0);
}

void free_object(PyObject *object) {
    PyTypeObject *type = Py_TYPE(object);
    freefunc free_it = (freefunc)PyType_GetSlot(type, Py_tp_free);
    free_it(object);
    Py_DECREF(type);
}

int takes(Py_ssize_t given, Py_ssize_t wanted) {
    if (given == wanted) return 1;
    PyErr_Format(PyExc_TypeError, "%zd arguments; expected %zd", given, wanted);
    return 0;
}

static int add_type(PyObject *module, const char *name, PyType_Spec *spec) {
    PyObject *type = PyType_FromModuleAndSpec(module, spec, NULL);
    int done = type ? PyModule_AddObjectRef(module, name, type) : -1;
    Py_XDECREF(type);
    return done;
}

static int add_all(PyObject *module) {
    crc32c_begin();
    if (add_type(module, "Index", &index_spec) < 0 || add_type(module, "NativeLevelDb", &ordered_spec) < 0) return -1;
    if (add_type(module, "NativeWalWriter", &handover_spec) < 0 || add_type(module, "NativeVersionCache", &heads_spec) < 0) return -1;
    if (add_type(module, "SnapshotScanner", &kept_spec) < 0 || add_type(module, "PositionScanner", &places_spec) < 0) return -1;
    if (add_type(module, "RevisionScanner", &written_spec) < 0) return -1;
    if (PyModule_AddFunctions(module, bulk_methods) < 0 || PyModule_AddFunctions(module, change_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, log_methods) < 0 || PyModule_AddFunctions(module, message_methods) < 0) return -1;
    if (PyModule_AddFunctions(module, write_methods) < 0 || PyModule_AddFunctions(module, single_methods) < 0) return -1;
    return PyModule_AddStringConstant(module, "SOURCES", SOURCES);
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, add_all}, {0, NULL}};
static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, "_compiled", "See rocinante.native.", 0, batch_methods, slots, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__compiled(void) { return PyModuleDef_Init(&definition); }
