/* The parts of Python's side that the module's files share: buffers that are held for a call, and work without the
   interpreter's lock. */
#ifndef ROCINANTE_GLUE_H
#define ROCINANTE_GLUE_H

/* The wheel is tagged cp311-abi3 whichever Python builds it, so two parts of the C API must not be used:
   - Py_RETURN_NONE and its relatives take no reference with the headers of 3.12, and None is not immortal in 3.11;
   - with the headers of 3.13, formats with a length, such as y#, raise SystemError in 3.11 and 3.12. */
#include <Python.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* For the same reason, only the running interpreter changes reference counts. The inline code of older headers changes
   those of immortal objects too. On 3.14 the count of True then overflows after 2^30 calls, and True tests as false. */
#undef Py_INCREF
#undef Py_DECREF
#undef Py_XINCREF
#undef Py_XDECREF
#undef Py_NewRef
#undef Py_XNewRef
#define Py_INCREF(object) Py_IncRef((PyObject *)(object))
#define Py_DECREF(object) Py_DecRef((PyObject *)(object))
#define Py_XINCREF Py_INCREF
#define Py_XDECREF Py_DECREF
#define Py_NewRef(object) (Py_NewRef)((PyObject *)(object))
#define Py_XNewRef(object) (Py_XNewRef)((PyObject *)(object))

enum { BUFFERS_MAX = 12 };

typedef struct {
    Py_buffer views[BUFFERS_MAX];
    int count;
} buffers;

/* Holds the bytes of an object, which must be one piece, until `let_go`. Returns NULL with an exception. */
uint8_t *hold(buffers *held, PyObject *object, int writable, size_t *bytes);

/* Holds items of `width` bytes, which may stand apart, as the keys in the records of a batch do. Returns NULL with an
   exception. */
const uint8_t *hold_items(buffers *held, PyObject *object, size_t width, size_t *count, ptrdiff_t *stride);

/* Releases the buffers. Returns `result`, so that this can be a call's last line. */
PyObject *let_go(buffers *held, PyObject *result);

/* Makes an object of one of the module's types, all zeros. Returns NULL with an exception. */
void *make_object(PyTypeObject *type);

/* Frees the memory of such an object. It is the last line of each `dealloc`. */
void free_object(PyObject *object);

/* Whether a call was given this many arguments. If not, an exception is set. */
int takes(Py_ssize_t given, Py_ssize_t wanted);

/* Returns a new bytes object for the format "N" of Py_BuildValue, None if `at` is NULL, or NULL with an exception. */
static inline PyObject *bytes_or_none(const void *at, size_t size) {
    return at ? PyBytes_FromStringAndSize(at, (Py_ssize_t)size) : Py_NewRef(Py_None);
}

/* Work on many records runs without the interpreter's lock, so that the process's other threads need not wait. A few
   records are done before another thread would have woken. */
enum { ALONE_RECORDS_MIN = 4096 };
#define OTHERS_MAY_RUN(records)                                                                                        \
    PyThreadState *mine_ = (size_t)(records) >= ALONE_RECORDS_MIN ? PyEval_SaveThread() : NULL
#define OTHERS_WAIT                                                                                                    \
    if (mine_) PyEval_RestoreThread(mine_)

extern PyType_Spec handover_spec, heads_spec, index_spec, kept_spec, ordered_spec, places_spec, written_spec;
extern PyMethodDef batch_methods[], bulk_methods[], change_methods[], log_methods[], message_methods[], write_methods[],
    single_methods[];

#endif
