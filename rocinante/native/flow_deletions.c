/* Evaluates consecutive deletions without changing any table; see `state/flow_deletion_runs.py`. */
#include "glue.h"

#include <stdlib.h>

#include "flow_record.h"
#include "index_type.h"
#include "log_commands.h"

enum { COUNT_BYTES = 4, RUN_KEYS_MAX = 8192 };
enum { ROW_SUPERSEDED = 3 }; /* tables/rows.py */

typedef struct {
    uint64_t kind;
    const uint8_t *prefix;
    size_t prefix_bytes, key_bytes;
    size_t key_count;
} deletion_run;

/* Returns the number of keys in a body, or 0 if its command cannot join the run. */
static size_t count_keys(const deletion_run *run, const uint8_t *body, size_t size) {
    size_t start = run->prefix_bytes + COUNT_BYTES, stride = 1 + run->key_bytes;
    if (size <= start || (size - start) % stride || memcmp(body, run->prefix, run->prefix_bytes)) return 0;
    size_t count = (size - start) / stride;
    if (count > RUN_KEYS_MAX - run->key_count || load_be32(body + run->prefix_bytes) != count) return 0;
    for (size_t offset = start; offset < size; offset += stride)
        if (body[offset] != run->key_bytes) return 0;
    return count;
}

/* Returns the length-prefixed keys of a command. Returns NULL if the run ends before it, or with an exception set. */
static PyObject *take_keys(deletion_run *run, PyObject *command) {
    uint64_t kind;
    if (!check_tuple(command, COMMAND_ITEMS) || !read_integers(command, COMMAND_KIND, 1, &kind) || kind != run->kind)
        return NULL;
    buffer_set bufs;
    bufs.count = 0;
    size_t size;
    const uint8_t *body = acquire_buffer(&bufs, PyTuple_GetItem(command, COMMAND_BODY), 0, &size);
    size_t count = body ? count_keys(run, body, size) : 0, keys_bytes = count * (1 + run->key_bytes);
    run->key_count += count;
    return release_buffers(&bufs, count ? bytes_or_none(body + size - keys_bytes, keys_bytes) : NULL);
}

/* Adds a row to a set with `1 << bits` slots that is never full. Returns 0 if it is there already. */
static int add_distinct_row(uint64_t *set, unsigned bits, uint64_t row) {
    size_t slot = (size_t)(row * UINT64_C(0x9E3779B97F4A7C15) >> (64 - bits));
    for (; set[slot]; slot = (slot + 1) % ((size_t)1 << bits))
        if (set[slot] == row + 1) return 0;
    set[slot] = row + 1;
    return 1;
}

/* Sets the flag of each key that is live in a store, at its first position only. Returns 0 with an exception set on
   failure. */
static int flag_live_keys(const deletion_run *run, PyObject *key_lists, PyObject *store, uint8_t *is_deleted) {
    if (!check_tuple(store, 3)) return 0;
    buffer_set bufs;
    bufs.count = 0;
    size_t states_bytes;
    const uint8_t *states = acquire_buffer(&bufs, PyTuple_GetItem(store, 2), 0, &states_bytes);
    const row_index *index = states ? borrow_index(PyTuple_GetItem(store, 0)) : NULL;
    unsigned bits = 1;
    while (run->key_count >> (bits - 1)) bits++;
    uint64_t *rows = NULL;
    if (index && (index->key_bytes != run->key_bytes || states_bytes < index->capacity))
        PyErr_SetString(PyExc_ValueError, "table arrays have inconsistent sizes");
    else if (index && !(rows = calloc((size_t)1 << bits, sizeof *rows)))
        PyErr_NoMemory();
    for (Py_ssize_t i = 0; rows && i < PyList_Size(key_lists); i++) {
        const uint8_t *keys = (const uint8_t *)PyBytes_AsString(PyList_GetItem(key_lists, i));
        size_t size = (size_t)PyBytes_Size(PyList_GetItem(key_lists, i));
        for (size_t offset = 1; offset < size; offset += 1 + run->key_bytes, is_deleted++) {
            int64_t row = index_find_one(index, keys + offset);
            if (row >= 0 && states[row] != ROW_SUPERSEDED && add_distinct_row(rows, bits, (uint64_t)row))
                *is_deleted = 1;
        }
    }
    free(rows);
    (void)release_buffers(&bufs, NULL);
    return !PyErr_Occurred();
}

static PyObject *encode_counts(const deletion_run *run, PyObject *key_lists, const uint8_t *is_deleted) {
    PyObject *outcomes = PyList_New(0);
    for (Py_ssize_t i = 0; outcomes && i < PyList_Size(key_lists); i++) {
        uint8_t outcome[COUNT_OUTCOME_BYTES] = {COUNT_OUTCOME};
        uint64_t count = 0;
        size_t key_count = (size_t)PyBytes_Size(PyList_GetItem(key_lists, i)) / (1 + run->key_bytes);
        while (key_count--) count += *is_deleted++;
        store_be64(outcome + 1, count);
        if (!append_new(outcomes, bytes_or_none(outcome, sizeof outcome))) clear_object(&outcomes);
    }
    return outcomes;
}

static PyObject *evaluate_flow_deletions(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *commands, *prefix, *stores;
    Py_ssize_t first;
    unsigned char kind, key_bytes;
    if (!PyArg_ParseTuple(args, "O!nbSbO!", &PyList_Type, &commands, &first, &kind, &prefix, &key_bytes, &PyTuple_Type,
                          &stores))
        return NULL;
    if (key_bytes != KEY_V4_BYTES && key_bytes != KEY_V6_BYTES)
        return PyErr_Format(PyExc_ValueError, "no key has %d bytes", key_bytes);
    deletion_run run = {kind, (const uint8_t *)PyBytes_AsString(prefix), (size_t)PyBytes_Size(prefix), key_bytes, 0};
    PyObject *key_lists = PyList_New(0);
    for (int continues = key_lists != NULL; continues && first < PyList_Size(commands); first++) {
        PyObject *command = Py_XNewRef(PyList_GetItem(commands, first));
        continues = command && append_new(key_lists, take_keys(&run, command));
        Py_XDECREF(command);
    }
    uint8_t is_deleted[RUN_KEYS_MAX];
    memset(is_deleted, 0, run.key_count);
    int is_valid = !PyErr_Occurred();
    for (Py_ssize_t i = 0; is_valid && i < PyTuple_Size(stores); i++)
        is_valid = flag_live_keys(&run, key_lists, PyTuple_GetItem(stores, i), is_deleted);
    PyObject *outcomes = is_valid ? encode_counts(&run, key_lists, is_deleted) : NULL;
    PyObject *result = outcomes ? PyTuple_Pack(2, outcomes, key_lists) : NULL;
    Py_XDECREF(outcomes);
    Py_XDECREF(key_lists);
    return result;
}

PyMethodDef flow_deletion_methods[] = {
    {"evaluate_flow_deletions", evaluate_flow_deletions, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
