/* The type `NativeWalWriter`: hands writes of the log to the thread `disk`, which carries them out without the interpreter's
   lock.

   The thread that hands a write over has that lock, and keeps it until all of its work is done. If the disk waited for
   it, a follower would take half as long again for a single entry. */
#include "glue.h"

#include <errno.h>
#include <time.h>
#include <unistd.h>

enum { WORKS, RESTS, IS_CLAIMED };
enum { HAND_ARGUMENTS = 6 };

typedef struct {
    PyObject *data; /* bytes */
    const char *at;
    size_t bytes;
    int file;
    off_t place;
} piece;

typedef struct {
    PyObject_HEAD
    PyThread_type_lock bell; /* open while the thread has a reason to wake */
    int is_rung;             /* whether it is open */
    int state;               /* of the thread */
    piece frame, mark;
    int is_handed; /* whether these wait for the disk. It is read without the interpreter's lock */
} NativeWalWriter;

static int is_handed(const NativeWalWriter *self) { return __atomic_load_n(&self->is_handed, __ATOMIC_ACQUIRE); }

static void drop_pieces(NativeWalWriter *self) {
    Py_CLEAR(self->frame.data);
    Py_CLEAR(self->mark.data);
    __atomic_store_n(&self->is_handed, 0, __ATOMIC_RELEASE);
}

/* --- the disk */

/* Returns 0, or the number of the error. */
static int write_piece(const piece *given) {
    const char *at = given->at;
    off_t place = given->place;
    for (size_t left = given->bytes; left;) {
        ssize_t written = pwrite(given->file, at, left, place);
        if (written < 0 && errno == EINTR) continue;
        if (written < 0) return errno;
        if (!written) return ENOSPC;
        at += written;
        place += written;
        left -= (size_t)written;
    }
    return 0;
}

static int sync_file(int file) {
    while (fdatasync(file))
        if (errno != EINTR) return errno;
    return 0;
}

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* The mark is written last: everything that it tells of is on the disk. */
static int carry_out(const NativeWalWriter *self, double *took_s) {
    double began_s = now_s();
    int error = write_piece(&self->frame);
    if (!error) error = sync_file(self->frame.file);
    if (!error) error = write_piece(&self->mark);
    *took_s = now_s() - began_s;
    return error;
}

/* --- the thread that hands over */

static void open_bell(NativeWalWriter *self) {
    if (self->is_rung) return;
    self->is_rung = 1;
    PyThread_release_lock(self->bell);
}

static PyObject *ring(PyObject *given, PyObject *nothing) {
    (void)nothing;
    open_bell((NativeWalWriter *)given);
    return Py_NewRef(Py_None);
}

static PyObject *claim(PyObject *given, PyObject *nothing) {
    (void)nothing;
    NativeWalWriter *self = (NativeWalWriter *)given;
    if (self->state != RESTS || self->is_rung) return Py_NewRef(Py_False);
    self->state = IS_CLAIMED;
    return Py_NewRef(Py_True);
}

static PyObject *let_it_go(PyObject *given, PyObject *nothing) {
    (void)nothing;
    NativeWalWriter *self = (NativeWalWriter *)given;
    if (self->state == IS_CLAIMED) self->state = RESTS;
    open_bell(self);
    return Py_NewRef(Py_None);
}

/* Takes (descriptor, place, bytes). Returns 0 with an exception. */
static int take_piece(piece *taken, PyObject *const *given) {
    char *at;
    Py_ssize_t bytes;
    long file = PyLong_AsLong(given[0]);
    long long place = PyLong_AsLongLong(given[1]);
    if (PyErr_Occurred() || PyBytes_AsStringAndSize(given[2], &at, &bytes) < 0) return 0;
    *taken = (piece){given[2], at, (size_t)bytes, (int)file, (off_t)place};
    return 1;
}

static PyObject *hand(PyObject *given, PyObject *const *arguments, Py_ssize_t count) {
    NativeWalWriter *self = (NativeWalWriter *)given;
    piece frame, mark;
    if (!takes(count, HAND_ARGUMENTS) || !take_piece(&frame, arguments) || !take_piece(&mark, arguments + 3)) return NULL;
    if (self->state != IS_CLAIMED || is_handed(self)) {
        PyErr_SetString(PyExc_RuntimeError, "the thread was not claimed");
        return NULL;
    }
    Py_INCREF(frame.data);
    Py_INCREF(mark.data);
    self->frame = frame;
    self->mark = mark;
    __atomic_store_n(&self->is_handed, 1, __ATOMIC_RELEASE);
    open_bell(self);
    return Py_NewRef(Py_None);
}

/* --- the thread `disk` */

static PyObject *wait_for_work(PyObject *given, PyObject *nothing) {
    (void)nothing;
    NativeWalWriter *self = (NativeWalWriter *)given;
    double took_s = 0;
    int is_awake = 0, is_done = 0, error = 0;
    self->state = RESTS;
    do {
        Py_BEGIN_ALLOW_THREADS;
        if (!is_awake) PyThread_acquire_lock(self->bell, WAIT_LOCK);
        if (is_handed(self)) {
            error = carry_out(self, &took_s);
            is_done = 1;
        }
        Py_END_ALLOW_THREADS;
        /* A write may have been handed over just before this thread got the interpreter's lock. The bell, which was
           open for another reason, does not open again for it. */
        is_awake = !is_done && is_handed(self);
        if (!is_awake) self->is_rung = 0;
    } while (!is_done && (is_awake || self->state == IS_CLAIMED));
    self->state = WORKS;
    if (!is_done) return Py_NewRef(Py_None);
    drop_pieces(self);
    if (!error) return PyFloat_FromDouble(took_s);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

/* --- the type */

static void dealloc(PyObject *given) {
    NativeWalWriter *self = (NativeWalWriter *)given;
    if (self->bell) {
        if (!self->is_rung) PyThread_release_lock(self->bell); /* a lock must be open when it is freed */
        PyThread_free_lock(self->bell);
    }
    drop_pieces(self);
    free_object(given);
}

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    if (!PyArg_ParseTuple(given, "") || (names && PyDict_Size(names))) {
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_TypeError, "NativeWalWriter takes no arguments");
        return NULL;
    }
    NativeWalWriter *self = make_object(type);
    if (!self) return NULL;
    self->bell = PyThread_allocate_lock();
    if (self->bell) {
        PyThread_acquire_lock(self->bell, WAIT_LOCK);
        return (PyObject *)self;
    }
    Py_DECREF(self);
    return PyErr_NoMemory();
}

static PyMethodDef methods[] = {
    {"wake", ring, METH_NOARGS, NULL},
    {"claim", claim, METH_NOARGS, NULL},
    {"release", let_it_go, METH_NOARGS, NULL},
    {"submit", (PyCFunction)(void (*)(void))hand, METH_FASTCALL, NULL},
    {"wait", wait_for_work, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec handover_spec = {"rocinante.native._compiled.NativeWalWriter", sizeof(NativeWalWriter), 0, Py_TPFLAGS_DEFAULT, slots};
