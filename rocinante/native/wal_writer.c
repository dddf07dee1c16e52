/* The `NativeWalWriter` type: passes a WAL write to the WAL writer thread, which executes it without the GIL.

   The submitting thread holds the GIL until it has finished all its work. If the write had to wait for the GIL, a
   follower would take 50% longer for a single entry. */
#include "glue.h"

#include <errno.h>
#include <time.h>
#include <unistd.h>

enum { RUNNING, IDLE, CLAIMED };
enum { SUBMIT_ARGS = 6 };

typedef struct {
    PyObject *owner; /* the bytes object that owns `data` */
    const char *data;
    size_t size;
    int fd;
    off_t offset;
} file_write;

typedef struct {
    PyObject_HEAD
    PyThread_type_lock wakeup; /* unlocked while a wakeup is pending */
    int is_signaled;           /* whether `wakeup` is unlocked */
    int state;                 /* of the writer thread */
    file_write frame, mark;
    int is_pending; /* whether `frame` and `mark` are waiting to be written; read without the GIL */
} NativeWalWriter;

static int is_pending(const NativeWalWriter *self) { return __atomic_load_n(&self->is_pending, __ATOMIC_ACQUIRE); }

static void clear_pending(NativeWalWriter *self) {
    Py_CLEAR(self->frame.owner);
    Py_CLEAR(self->mark.owner);
    __atomic_store_n(&self->is_pending, 0, __ATOMIC_RELEASE);
}

/* --- file I/O */

/* Writes all bytes, retrying partial and interrupted writes. Returns 0 or an errno value. */
static int write_fully(const file_write *request) {
    const char *p = request->data;
    off_t offset = request->offset;
    for (size_t remaining = request->size; remaining;) {
        ssize_t written = pwrite(request->fd, p, remaining, offset);
        if (written < 0 && errno == EINTR) continue;
        if (written < 0) return errno;
        if (!written) return ENOSPC;
        p += written;
        offset += written;
        remaining -= (size_t)written;
    }
    return 0;
}

static int sync_file(int fd) {
    while (fdatasync(fd))
        if (errno != EINTR) return errno;
    return 0;
}

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* Writes and syncs the frame, then writes the high-water mark. The mark comes last so that it refers only to durable
   data. Returns 0 or an errno value. */
static int execute_pending(const NativeWalWriter *self, double *elapsed_s) {
    double start_s = now_s();
    int error = write_fully(&self->frame);
    if (!error) error = sync_file(self->frame.fd);
    if (!error) error = write_fully(&self->mark);
    *elapsed_s = now_s() - start_s;
    return error;
}

/* --- called by the submitting thread */

static void signal_wakeup(NativeWalWriter *self) {
    if (self->is_signaled) return;
    self->is_signaled = 1;
    PyThread_release_lock(self->wakeup);
}

static PyObject *wake(PyObject *op, PyObject *unused) {
    (void)unused;
    signal_wakeup((NativeWalWriter *)op);
    return Py_NewRef(Py_None);
}

static PyObject *claim(PyObject *op, PyObject *unused) {
    (void)unused;
    NativeWalWriter *self = (NativeWalWriter *)op;
    if (self->state != IDLE || self->is_signaled) return Py_NewRef(Py_False);
    self->state = CLAIMED;
    return Py_NewRef(Py_True);
}

static PyObject *release(PyObject *op, PyObject *unused) {
    (void)unused;
    NativeWalWriter *self = (NativeWalWriter *)op;
    if (self->state == CLAIMED) self->state = IDLE;
    signal_wakeup(self);
    return Py_NewRef(Py_None);
}

/* Parses the arguments (fd, offset, data). Returns 0 with an exception set on failure. */
static int parse_file_write(file_write *out, PyObject *const *args) {
    char *data;
    Py_ssize_t size;
    long fd = PyLong_AsLong(args[0]);
    long long offset = PyLong_AsLongLong(args[1]);
    if (PyErr_Occurred() || PyBytes_AsStringAndSize(args[2], &data, &size) < 0) return 0;
    *out = (file_write){args[2], data, (size_t)size, (int)fd, (off_t)offset};
    return 1;
}

static PyObject *submit(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeWalWriter *self = (NativeWalWriter *)op;
    file_write frame, mark;
    if (!check_arg_count(nargs, SUBMIT_ARGS) || !parse_file_write(&frame, args) || !parse_file_write(&mark, args + 3))
        return NULL;
    if (self->state != CLAIMED || is_pending(self)) {
        PyErr_SetString(PyExc_RuntimeError, "the writer thread was not claimed");
        return NULL;
    }
    Py_INCREF(frame.owner);
    Py_INCREF(mark.owner);
    self->frame = frame;
    self->mark = mark;
    __atomic_store_n(&self->is_pending, 1, __ATOMIC_RELEASE);
    signal_wakeup(self);
    return Py_NewRef(Py_None);
}

/* --- called by the writer thread */

static PyObject *wait_for_work(PyObject *op, PyObject *unused) {
    (void)unused;
    NativeWalWriter *self = (NativeWalWriter *)op;
    double elapsed_s = 0;
    int skip_wait = 0, is_done = 0, error = 0;
    self->state = IDLE;
    do {
        Py_BEGIN_ALLOW_THREADS;
        if (!skip_wait) PyThread_acquire_lock(self->wakeup, WAIT_LOCK);
        if (is_pending(self)) {
            error = execute_pending(self, &elapsed_s);
            is_done = 1;
        }
        Py_END_ALLOW_THREADS;
        /* A write may have been submitted just before this thread reacquired the GIL. `is_signaled` was still set from
           the earlier wakeup, so that write did not unlock `wakeup` again. */
        skip_wait = !is_done && is_pending(self);
        if (!skip_wait) self->is_signaled = 0;
    } while (!is_done && (skip_wait || self->state == CLAIMED));
    self->state = RUNNING;
    if (!is_done) return Py_NewRef(Py_None);
    clear_pending(self);
    if (!error) return PyFloat_FromDouble(elapsed_s);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

/* --- type definition */

static void dealloc(PyObject *op) {
    NativeWalWriter *self = (NativeWalWriter *)op;
    if (self->wakeup) {
        if (!self->is_signaled) PyThread_release_lock(self->wakeup); /* must be unlocked to be freed */
        PyThread_free_lock(self->wakeup);
    }
    clear_pending(self);
    free_object(op);
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    if (!PyArg_ParseTuple(args, "") || (kwargs && PyDict_Size(kwargs))) {
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_TypeError, "NativeWalWriter takes no arguments");
        return NULL;
    }
    NativeWalWriter *self = alloc_object(type);
    if (!self) return NULL;
    self->wakeup = PyThread_allocate_lock();
    if (self->wakeup) {
        PyThread_acquire_lock(self->wakeup, WAIT_LOCK);
        return (PyObject *)self;
    }
    Py_DECREF(self);
    return PyErr_NoMemory();
}

static PyMethodDef methods[] = {
    {"wake", wake, METH_NOARGS, NULL},
    {"claim", claim, METH_NOARGS, NULL},
    {"release", release, METH_NOARGS, NULL},
    {"submit", (PyCFunction)(void (*)(void))submit, METH_FASTCALL, NULL},
    {"wait", wait_for_work, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec wal_writer_spec = {"rocinante.native._compiled.NativeWalWriter", sizeof(NativeWalWriter), 0,
                               Py_TPFLAGS_DEFAULT, slots};
