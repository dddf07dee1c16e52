/* The Python objects of `state/command.py`, and helpers for loops over them. The functions that return an int return 0
   with an exception set on failure. */
#ifndef ROCINANTE_LOG_COMMANDS_H
#define ROCINANTE_LOG_COMMANDS_H

#include "glue.h"

enum { COMMAND_KIND, COMMAND_SESSION, COMMAND_SEQ, COMMAND_ACK, COMMAND_BODY, COMMAND_ITEMS }; /* LogCommand */
enum { COUNT_OUTCOME = 1, UPDATE_OUTCOME = 6, COUNT_OUTCOME_BYTES = 9 };                       /* `encode_outcome` */

static inline int check_tuple(PyObject *object, Py_ssize_t size) {
    if (PyTuple_Check(object) && PyTuple_Size(object) == size) return 1;
    PyErr_Format(PyExc_TypeError, "expected a tuple of %zd items", size);
    return 0;
}

static inline int read_integer(PyObject *object, uint64_t *value) {
    *value = sizeof(unsigned long) == 8 ? PyLong_AsUnsignedLong(object) : PyLong_AsUnsignedLongLong(object);
    return *value != UINT64_MAX || !PyErr_Occurred();
}

/* Reads consecutive items of a tuple whose size has been checked. */
static inline int read_integers(PyObject *tuple, int first, int count, uint64_t *values) {
    for (int i = 0; i < count; i++)
        if (!read_integer(PyTuple_GetItem(tuple, first + i), &values[i])) return 0;
    return 1;
}

/* Appends to a list. Steals the reference to `item`, which may be NULL. */
static inline int append_new(PyObject *list, PyObject *item) {
    int is_appended = item && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return is_appended;
}

/* Releases the result of a call, and returns whether the call succeeded. */
static inline int discard_result(PyObject *result) {
    Py_XDECREF(result);
    return result != NULL;
}

static inline void clear_object(PyObject **object) {
    Py_XDECREF(*object);
    *object = NULL;
}

#endif
