/* Receives conntrack events in batches, and drops the obsolete ones. fallback/netlink_events.py explains the layout. */
#include "glue.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>

enum { DATAGRAM_BYTES = 4096, DATAGRAMS_PER_CALL = 32 };
enum { ATTRIBUTES_OFFSET = 20, STATE_OFFSET = 16, PLAIN_BYTES = 64, MARK_BYTES = 8, NESTED = 0x8000 };
static const uint16_t status_header[] = {8, 3};
static const uint16_t state_headers[] = {48, 4 | NESTED, 44, 1 | NESTED};

/* Returns the number of datagrams received, or -1 with errno set. */
static int receive_some(int fd, char (*buffers)[DATAGRAM_BYTES], Py_ssize_t *sizes, unsigned count) {
#if defined(__linux__)
    struct mmsghdr headers[DATAGRAMS_PER_CALL];
    struct iovec vectors[DATAGRAMS_PER_CALL];
    for (unsigned i = 0; i < count; i++) {
        vectors[i] = (struct iovec){buffers[i], DATAGRAM_BYTES};
        headers[i] = (struct mmsghdr){.msg_hdr = {.msg_iov = &vectors[i], .msg_iovlen = 1}};
    }
    int received = recvmmsg(fd, headers, count, MSG_DONTWAIT, NULL);
    for (int i = 0; i < received; i++) sizes[i] = headers[i].msg_len;
    return received;
#else
    (void)count;
    return (sizes[0] = recv(fd, buffers[0], DATAGRAM_BYTES, MSG_DONTWAIT)) < 0 ? -1 : 1;
#endif
}

static int append_bytes(PyObject *list, const char *data, Py_ssize_t size) {
    PyObject *item = PyBytes_FromStringAndSize(data, size);
    int status = item ? PyList_Append(list, item) : -1;
    Py_XDECREF(item);
    return status;
}

static PyObject *receive_datagrams(PyObject *module, PyObject *args) {
    (void)module;
    int fd, limit;
    if (!PyArg_ParseTuple(args, "ii", &fd, &limit)) return NULL;
    static char buffers[DATAGRAMS_PER_CALL][DATAGRAM_BYTES]; /* protected by the GIL, since the calls never block */
    Py_ssize_t sizes[DATAGRAMS_PER_CALL];
    PyObject *datagrams = PyList_New(0);
    while (datagrams && limit > 0) {
        unsigned count = limit < DATAGRAMS_PER_CALL ? (unsigned)limit : DATAGRAMS_PER_CALL;
        int received = receive_some(fd, buffers, sizes, count);
        if (received < 0 && errno == EAGAIN) break;
        if (received < 0 && errno != ENOBUFS) {
            PyErr_SetFromErrno(PyExc_OSError);
            Py_CLEAR(datagrams);
        } else if (received < 0) {
            received = 1;
            sizes[0] = 0;
        }
        for (int i = 0; datagrams && i < received; i++)
            if (append_bytes(datagrams, buffers[i], sizes[i]) < 0) Py_CLEAR(datagrams);
        limit -= received;
    }
    return datagrams;
}

/* Returns the offset of an event's status, or 0 if it has none. */
static Py_ssize_t find_status(const char *event, Py_ssize_t size) {
    if (size <= ATTRIBUTES_OFFSET) return 0;
    Py_ssize_t last = size - (Py_ssize_t)sizeof status_header;
    for (Py_ssize_t offset = ATTRIBUTES_OFFSET + 2 * (uint8_t)event[ATTRIBUTES_OFFSET]; offset <= last; offset++)
        if (!memcmp(event + offset, status_header, sizeof status_header)) return offset;
    return 0;
}

/* Appends an event to `kept`, or replaces an earlier one. `replaceable` has the index of those, by identity. */
static int keep_event(PyObject *kept, PyObject *replaceable, PyObject *item) {
    char *event;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(item, &event, &size) < 0) return -1;
    Py_ssize_t offset = find_status(event, size);
    if (!offset) return PyList_Append(kept, item);
    int is_plain = (size - offset == PLAIN_BYTES || size - offset == PLAIN_BYTES + MARK_BYTES) &&
                   !memcmp(event + offset + STATE_OFFSET, state_headers, sizeof state_headers);
    PyObject *identity = PyBytes_FromStringAndSize(event + ATTRIBUTES_OFFSET, offset - ATTRIBUTES_OFFSET);
    if (!identity) return -1;
    PyObject *index = PyDict_GetItem(replaceable, identity);
    int status = 0;
    if (index && is_plain) {
        status = PyList_SetItem(kept, PyLong_AsSsize_t(index), Py_NewRef(item));
    } else {
        if (index) {
            status = PyDict_DelItem(replaceable, identity);
        } else if (is_plain) {
            index = PyLong_FromSsize_t(PyList_Size(kept));
            status = index ? PyDict_SetItem(replaceable, identity, index) : -1;
            Py_XDECREF(index);
        }
        if (!status) status = PyList_Append(kept, item);
    }
    Py_DECREF(identity);
    return status;
}

static PyObject *drop_obsolete_events(PyObject *module, PyObject *args) {
    (void)module;
    PyObject *events;
    if (!PyArg_ParseTuple(args, "O!", &PyList_Type, &events)) return NULL;
    PyObject *replaceable = PyDict_New(), *kept = replaceable ? PyList_New(0) : NULL;
    for (Py_ssize_t i = 0; kept && i < PyList_Size(events); i++)
        if (keep_event(kept, replaceable, PyList_GetItem(events, i)) < 0) Py_CLEAR(kept);
    Py_XDECREF(replaceable);
    return kept;
}

PyMethodDef netlink_event_methods[] = {
    {"receive_datagrams", receive_datagrams, METH_VARARGS, NULL},
    {"drop_obsolete_events", drop_obsolete_events, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
