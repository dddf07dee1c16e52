/* Makes the key for a single look-up in a table that the application itself holds. */
#include "glue.h"

#include "bytes.h"

enum { FIELDS = 6, KEY_BYTES = 16, ADDRESS_BYTES = 4, FAMILY_V4 = 4, ICMP = 1, ICMPV6 = 58 };

/* A number from 0 to `most` in a tuple; negative if it is anything else. */
static long number_at(PyObject *flow, Py_ssize_t at, long most) {
    PyObject *given = PyTuple_GetItem(flow, at);
    int overflow;
    if (!PyLong_Check(given)) return -1;
    long value = PyLong_AsLongAndOverflow(given, &overflow);
    return value > most ? -1 : value;
}

/* The address of IPv4 in a tuple; NULL if it is anything else. */
static const char *address_at(PyObject *flow, Py_ssize_t at) {
    PyObject *given = PyTuple_GetItem(flow, at);
    return PyBytes_Check(given) && PyBytes_Size(given) == ADDRESS_BYTES ? PyBytes_AsString(given) : NULL;
}

static PyObject *flow_key(PyObject *module, PyObject *flow) {
    (void)module;
    if (!PyTuple_Check(flow) || PyTuple_Size(flow) != FIELDS) return Py_NewRef(Py_None);
    long zone = number_at(flow, 0, UINT16_MAX), protocol = number_at(flow, 1, UINT8_MAX);
    long source_port = number_at(flow, 3, UINT16_MAX), destination_port = number_at(flow, 5, UINT16_MAX);
    const char *source = address_at(flow, 2), *destination = address_at(flow, 4);
    if (!source || !destination || (zone | protocol | source_port | destination_port) < 0) return Py_NewRef(Py_None);
    if ((protocol == ICMP || protocol == ICMPV6) && source_port != destination_port) return Py_NewRef(Py_None);
    int order = memcmp(source, destination, ADDRESS_BYTES);
    int is_turned = order > 0 || (!order && source_port > destination_port);
    uint8_t key[KEY_BYTES] = {0, 0, FAMILY_V4, (uint8_t)protocol};
    put_big16(key, (uint16_t)zone);
    memcpy(key + 4, is_turned ? destination : source, ADDRESS_BYTES);
    memcpy(key + 8, is_turned ? source : destination, ADDRESS_BYTES);
    put_big16(key + 12, (uint16_t)(is_turned ? destination_port : source_port));
    put_big16(key + 14, (uint16_t)(is_turned ? source_port : destination_port));
    return PyBytes_FromStringAndSize((const char *)key, KEY_BYTES);
}

PyMethodDef single_methods[] = {{"flow_key", flow_key, METH_O, NULL}, {NULL, NULL, 0, NULL}};
