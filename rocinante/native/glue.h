/* Helpers shared by the files that use the Python C API: buffer management and releasing the GIL. */
#ifndef ROCINANTE_GLUE_H
#define ROCINANTE_GLUE_H

/* The wheel is tagged cp311-abi3 whichever Python builds it, so two parts of the C API must not be used:
   - Py_RETURN_NONE and similar macros take no reference with the 3.12 headers, but None is not immortal in 3.11;
   - with the 3.13 headers, formats with a length, such as y#, raise SystemError in 3.11 and 3.12. */
#include <Python.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* For the same reason, reference counts are changed only by calls into the running interpreter. The inline code of
   older headers also changes the counts of immortal objects. On 3.14, the count of True then overflows after 2^30
   calls, and True evaluates as false. */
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

/* The buffers that a call or an object has acquired. They are released together. */
typedef struct {
    Py_buffer views[BUFFERS_MAX];
    int count;
} buffer_set;

/* Acquires the contiguous buffer of an object until `release_buffers`. Returns NULL with an exception set on
   failure. */
uint8_t *acquire_buffer(buffer_set *bufs, PyObject *object, int writable, size_t *size);

/* Acquires a read-only buffer of items of `width` bytes. It may be strided, like the keys within the records of a
   batch. Returns NULL with an exception set on failure. */
const uint8_t *acquire_strided(buffer_set *bufs, PyObject *object, size_t width, size_t *count, ptrdiff_t *stride);

/* Releases all buffers. Returns `result`, so that it can be used in a return statement. */
PyObject *release_buffers(buffer_set *bufs, PyObject *result);

/* Allocates a zero-filled instance of one of the module's types. Returns NULL with an exception set on failure. */
void *alloc_object(PyTypeObject *type);

/* Frees an instance created by `alloc_object`. Must be the last statement of each `dealloc`. */
void free_object(PyObject *object);

/* Returns whether a call has the expected number of arguments. If not, sets TypeError. */
int check_arg_count(Py_ssize_t nargs, Py_ssize_t expected);

/* Returns a new reference for the "N" format of Py_BuildValue: a bytes object, or None if `data` is NULL. Returns NULL
   with an exception set on failure. */
static inline PyObject *bytes_or_none(const void *data, size_t size) {
    return data ? PyBytes_FromStringAndSize(data, (Py_ssize_t)size) : Py_NewRef(Py_None);
}

/* Large batches are processed without the GIL, so that other threads can run. A small batch is finished before another
   thread would even wake up. */
enum { GIL_RELEASE_RECORDS_MIN = 4096 };
#define RELEASE_GIL_IF_LARGE(records)                                                                                  \
    PyThreadState *saved_thread_ = (size_t)(records) >= GIL_RELEASE_RECORDS_MIN ? PyEval_SaveThread() : NULL
#define REACQUIRE_GIL                                                                                                  \
    if (saved_thread_) PyEval_RestoreThread(saved_thread_)

extern PyType_Spec index_spec, leveldb_spec, position_scanner_spec, revision_scanner_spec, snapshot_scanner_spec,
    version_cache_spec, wal_writer_spec;
extern PyType_Spec data_frame_codec_spec;
extern PyMethodDef flow_deletion_methods[], flow_round_methods[], log_command_methods[];
extern PyMethodDef batch_methods[], checksum_methods[], change_methods[], log_methods[], message_methods[],
    write_methods[], flow_key_methods[], flow_object_methods[], flow_request_methods[], flow_write_methods[],
    direct_frame_methods[], stick_update_methods[], netlink_event_methods[];

#endif
