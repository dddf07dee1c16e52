/* Builds the packed key for a single lookup in a table that the application holds locally. */
#include "glue.h"

#include "bytes.h"

enum { FIELDS = 6, KEY_BYTES = 16, ADDRESS_BYTES = 4, FAMILY_V4 = 4, ICMP = 1, ICMPV6 = 58 };

/* Returns a tuple item as an integer in [0, limit], or a negative number if it is anything else. */
static long get_uint(PyObject *flow, Py_ssize_t position, long limit) {
    PyObject *item = PyTuple_GetItem(flow, position);
    int overflow;
    if (!PyLong_Check(item)) return -1;
    long value = PyLong_AsLongAndOverflow(item, &overflow);
    return value > limit ? -1 : value;
}

/* Returns the bytes of a tuple item that is an IPv4 address, or NULL if it is anything else. */
static const char *get_ipv4_address(PyObject *flow, Py_ssize_t position) {
    PyObject *item = PyTuple_GetItem(flow, position);
    return PyBytes_Check(item) && PyBytes_Size(item) == ADDRESS_BYTES ? PyBytes_AsString(item) : NULL;
}

static PyObject *flow_key(PyObject *module, PyObject *flow) {
    (void)module;
    if (!PyTuple_Check(flow) || PyTuple_Size(flow) != FIELDS) return Py_NewRef(Py_None);
    long zone = get_uint(flow, 0, UINT16_MAX), protocol = get_uint(flow, 1, UINT8_MAX);
    long source_port = get_uint(flow, 3, UINT16_MAX), destination_port = get_uint(flow, 5, UINT16_MAX);
    const char *source = get_ipv4_address(flow, 2), *destination = get_ipv4_address(flow, 4);
    if (!source || !destination || (zone | protocol | source_port | destination_port) < 0) return Py_NewRef(Py_None);
    if ((protocol == ICMP || protocol == ICMPV6) && source_port != destination_port) return Py_NewRef(Py_None);
    int order = memcmp(source, destination, ADDRESS_BYTES);
    int is_reversed = order > 0 || (!order && source_port > destination_port);
    uint8_t key[KEY_BYTES] = {0, 0, FAMILY_V4, (uint8_t)protocol};
    store_be16(key, (uint16_t)zone);
    memcpy(key + 4, is_reversed ? destination : source, ADDRESS_BYTES);
    memcpy(key + 8, is_reversed ? source : destination, ADDRESS_BYTES);
    store_be16(key + 12, (uint16_t)(is_reversed ? destination_port : source_port));
    store_be16(key + 14, (uint16_t)(is_reversed ? source_port : destination_port));
    return PyBytes_FromStringAndSize((const char *)key, KEY_BYTES);
}

PyMethodDef flow_key_methods[] = {{"flow_key", flow_key, METH_O, NULL}, {NULL, NULL, 0, NULL}};
