/* Encodes and decodes the records of keys that `state/kv/records.py` describes, and encodes keys for answers. */
#include "glue.h"

#include "key_value.h"
#include "records.h"

/* A Version, whose value stays where it is. */
typedef struct {
    int64_t main, sub, create, number, lease;
    PyObject *value; /* borrowed; None: a deletion */
} version;

/* Returns 0 with an exception. */
static int read_version(PyObject *given, version *found) {
    if (!PyTuple_Check(given) || PyTuple_Size(given) != 6) {
        PyErr_SetString(PyExc_TypeError, "a version is a tuple of 6 items");
        return 0;
    }
    found->main = PyLong_AsLongLong(PyTuple_GetItem(given, 0));
    found->sub = PyLong_AsLongLong(PyTuple_GetItem(given, 1));
    found->create = PyLong_AsLongLong(PyTuple_GetItem(given, 2));
    found->number = PyLong_AsLongLong(PyTuple_GetItem(given, 3));
    found->value = PyTuple_GetItem(given, 4);
    found->lease = PyLong_AsLongLong(PyTuple_GetItem(given, 5));
    return !PyErr_Occurred();
}

static uint8_t *put_bytes(uint8_t *to, const char *at, size_t bytes) {
    memcpy(to, at, bytes);
    return to + bytes;
}

/* What the records "r" and "k" begin with. */
static uint8_t *put_fields(uint8_t *to, const version *each) {
    put_big64(to, (uint64_t)each->create);
    put_big64(to + 8, (uint64_t)each->number);
    put_big64(to + 16, (uint64_t)each->lease);
    return to + 24;
}

/* New bytes, to be filled through `at`. */
static PyObject *room(size_t bytes, uint8_t **at) {
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)bytes);
    *at = made ? (uint8_t *)PyBytes_AsString(made) : NULL;
    return made;
}

/* Appends a pair to a list, and releases its items. Returns 0 with an exception. */
static int append(PyObject *items, PyObject *name, PyObject *content) {
    PyObject *item = name && content ? PyTuple_Pack(2, name, content) : NULL;
    Py_XDECREF(name);
    Py_XDECREF(content);
    int done = item && PyList_Append(items, item) == 0;
    Py_XDECREF(item);
    return done;
}

static PyObject *name_of_place(char letter, const version *each) {
    uint8_t *at;
    PyObject *made = room(1 + PLACE_BYTES, &at);
    if (made) {
        *at = (uint8_t)letter;
        put_place(at + 1, (uint64_t)each->main, (uint32_t)each->sub);
    }
    return made;
}

/* The key with each NUL as 0 255, then 0 0 and the inverse of the place. */
static PyObject *name_of_key(const char *key, size_t bytes, const version *each) {
    size_t nuls = 0;
    for (size_t n = 0; n < bytes; n++) nuls += !key[n];
    uint8_t *at;
    PyObject *made = room(1 + bytes + nuls + 2 + PLACE_BYTES, &at);
    if (!made) return NULL;
    *at++ = 'k';
    for (size_t n = 0; n < bytes; n++) {
        *at++ = (uint8_t)key[n];
        if (!key[n]) *at++ = 255;
    }
    *at++ = 0;
    *at++ = 0;
    put_place(at, ~(uint64_t)each->main, ~(uint32_t)each->sub);
    return made;
}

/* Appends the items of one change. `replaced` is the version that it replaces, `before` that of the revision before;
   both may have no place (main 0). Returns 0 with an exception. */
static int encode(PyObject *items, PyObject *key_given, const version *each, const version *before, const version *replaced) {
    static char nothing[1];
    char *key, *value = nothing;
    Py_ssize_t key_size, value_size = 0;
    if (PyBytes_AsStringAndSize(key_given, &key, &key_size) < 0) return 0;
    int is_deletion = Py_IsNone(each->value);
    if (!is_deletion && PyBytes_AsStringAndSize(each->value, &value, &value_size) < 0) return 0;
    size_t key_bytes = (size_t)key_size, value_bytes = (size_t)value_size;
    if (key_bytes > UINT16_MAX || value_bytes > UINT32_MAX) {
        PyErr_SetString(PyExc_ValueError, "a key or a value is too long");
        return 0;
    }

    uint8_t *at;
    PyObject *content = room(RECORD_BYTES + key_bytes + value_bytes, &at);
    if (!content) return 0;
    at = put_place(put_fields(at, each), (uint64_t)before->main, (uint32_t)before->sub);
    put_big16(at, (uint16_t)key_bytes);
    put_bytes(put_bytes(at + 2, key, key_bytes), value, value_bytes);
    if (!append(items, name_of_place('r', each), content)) return 0;

    if (!(content = room(HEAD_BYTES, &at))) return 0;
    put_big32(put_fields(at, each), (uint32_t)value_bytes);
    if (!append(items, name_of_key(key, key_bytes, each), content)) return 0;

    if (!replaced->main && !is_deletion) return 1;
    if (!(content = room(REPLACED_BYTES + key_bytes, &at))) return 0;
    at = put_place(at, (uint64_t)replaced->main, (uint32_t)replaced->sub);
    *at = (uint8_t)is_deletion;
    put_bytes(at + 1, key, key_bytes);
    return append(items, name_of_place('g', each), content);
}

/* Reads a version that may be None. A deletion has no place either: it replaces nothing. */
static int read_replaced(PyObject *given, version *found) {
    *found = (version){0};
    if (Py_IsNone(given)) return 1;
    if (!read_version(given, found)) return 0;
    if (Py_IsNone(found->value)) *found = (version){0};
    return 1;
}

static PyObject *encode_changes(PyObject *module, PyObject *const *arguments, Py_ssize_t arguments_count) {
    (void)module;
    if (!takes(arguments_count, 2)) return NULL;
    PyObject *given = PySequence_Tuple(arguments[0]), *latest = arguments[1], *items = PyList_New(0);
    int done = given && items;
    for (Py_ssize_t n = 0, count = done ? PyTuple_Size(given) : 0; done && n < count; n++) {
        PyObject *change = PyTuple_GetItem(given, n);
        done = 0;
        if (!PyTuple_Check(change) || PyTuple_Size(change) != 3) {
            PyErr_SetString(PyExc_TypeError, "a change is a tuple of 3 items");
            break;
        }
        PyObject *key = PyTuple_GetItem(change, 0), *now = PyTuple_GetItem(change, 1);
        PyObject *before = PyTuple_GetItem(change, 2), *last = PyDict_GetItemWithError(latest, key);
        if (!last && PyErr_Occurred()) break;
        version each, previous, replaced;
        done = read_version(now, &each) && read_replaced(before, &previous) &&
               read_replaced(last ? last : before, &replaced) && encode(items, key, &each, &previous, &replaced) &&
               PyDict_SetItem(latest, key, now) == 0;
    }
    Py_XDECREF(given);
    if (!done) Py_CLEAR(items);
    return items;
}

/* --- reading */

/* The key in a name "k" without its place: every 0 255 was a NUL. */
static PyObject *key_of(const char *name, size_t bytes) {
    const char *end = name + bytes - 2, *at = name + 1;
    if (!memchr(at, 0, (size_t)(end - at))) return PyBytes_FromStringAndSize(at, end - at);
    char *key = PyMem_Malloc(bytes), *to = key;
    if (!key) return PyErr_NoMemory();
    for (; at < end; at += *at ? 1 : 2) *to++ = *at;
    PyObject *made = PyBytes_FromStringAndSize(key, to - key);
    PyMem_Free(key);
    return made;
}

/* Makes a Version as `tuple.__new__` does, without the Python code of a named tuple. */
static PyObject *make_version(PyObject *class, const uint8_t *place, const uint8_t *head, PyObject *unread) {
    int64_t number = (int64_t)big64(head + 8);
    PyObject *fields = Py_BuildValue("((KKLLOL))", ~big64(place), (unsigned long long)(uint32_t)~big32(place + 8),
                                     (int64_t)big64(head), number, number ? unread : Py_None, (int64_t)big64(head + 16));
    if (!fields) return NULL;
    newfunc make = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    PyObject *made = make((PyTypeObject *)class, fields, NULL);
    Py_DECREF(fields);
    return made;
}

static PyObject *decode_newest_versions(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    char *limit, *last, *name, *head;
    Py_ssize_t limit_bytes, last_bytes, name_bytes, head_bytes;
    if (!takes(count, 6) || PyBytes_AsStringAndSize(given[1], &limit, &limit_bytes) < 0 ||
        PyBytes_AsStringAndSize(given[2], &last, &last_bytes) < 0)
        return NULL;
    Py_ssize_t pairs_max = PyLong_AsSsize_t(given[3]);
    if (limit_bytes != PLACE_BYTES || !PyType_Check(given[4]) ||
        !PyType_IsSubtype((PyTypeObject *)given[4], &PyTuple_Type)) {
        PyErr_SetString(PyExc_TypeError, "a place and a class of tuples are expected");
        return NULL;
    }
    PyObject *items = PySequence_Tuple(given[0]), *pairs = items ? PyList_New(0) : NULL;
    int done = pairs != NULL;
    for (Py_ssize_t n = 0, all = done ? PyTuple_Size(items) : 0; done && n < all && PyList_Size(pairs) < pairs_max; n++) {
        PyObject *item = PyTuple_GetItem(items, n);
        done = PyTuple_Check(item) && PyTuple_Size(item) == 2 &&
               PyBytes_AsStringAndSize(PyTuple_GetItem(item, 0), &name, &name_bytes) == 0 &&
               PyBytes_AsStringAndSize(PyTuple_GetItem(item, 1), &head, &head_bytes) == 0 &&
               name_bytes >= 3 + PLACE_BYTES && head_bytes == HEAD_BYTES;
        if (!done) break;
        name_bytes -= PLACE_BYTES;
        const char *place = name + name_bytes;
        if (name_bytes == last_bytes && !memcmp(name, last, (size_t)name_bytes)) continue;
        if (memcmp(place, limit, PLACE_BYTES) < 0) continue;
        last = name;
        last_bytes = name_bytes;
        done = append(pairs, key_of(name, (size_t)name_bytes),
                      make_version(given[4], (const uint8_t *)place, (const uint8_t *)head, given[5]));
    }
    if (!done && !PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "an item is no head of a version");
    if (!done) Py_CLEAR(pairs);
    Py_XDECREF(items);
    return pairs;
}

/* --- answers */

/* Reads a pair of a key and a version that is no deletion. Returns 0 with an exception. */
static int read_pair(PyObject *pair, int keys_only, key_value *found) {
    version each;
    char *key, *value;
    Py_ssize_t key_bytes, value_bytes;
    if (!PyTuple_Check(pair) || PyTuple_Size(pair) != 2) {
        PyErr_SetString(PyExc_TypeError, "a pair is a tuple of 2 items");
        return 0;
    }
    if (PyBytes_AsStringAndSize(PyTuple_GetItem(pair, 0), &key, &key_bytes) < 0 ||
        !read_version(PyTuple_GetItem(pair, 1), &each) ||
        PyBytes_AsStringAndSize(each.value, &value, &value_bytes) < 0)
        return 0;
    found->key = key;
    found->value = value;
    found->key_bytes = (size_t)key_bytes;
    found->value_bytes = keys_only ? 0 : (size_t)value_bytes;
    found->numbers[CREATE_REVISION] = (uint64_t)each.create;
    found->numbers[MOD_REVISION] = (uint64_t)each.main;
    found->numbers[VERSION] = (uint64_t)each.number;
    found->numbers[LEASE] = (uint64_t)each.lease;
    return 1;
}

static PyObject *encode_pairs(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 3)) return NULL;
    long field = PyLong_AsLong(given[1]);
    int keys_only = PyObject_IsTrue(given[2]);
    if (PyErr_Occurred()) return NULL;
    if (field < 1 || field > 15) return PyErr_Format(PyExc_ValueError, "the field %ld has no tag of one byte", field);
    PyObject *pairs = PySequence_Tuple(given[0]), *made = NULL;
    if (!pairs) return NULL;
    Py_ssize_t all = PyTuple_Size(pairs), n;
    key_value each;
    size_t bytes = 0;
    for (n = 0; n < all && read_pair(PyTuple_GetItem(pairs, n), keys_only, &each); n++) bytes += delimited_bytes(key_value_bytes(&each));
    uint8_t *at;
    if (n == all && (made = room(bytes, &at)))
        for (n = 0; n < all && read_pair(PyTuple_GetItem(pairs, n), keys_only, &each); n++) {
            *at++ = (uint8_t)(field << 3 | DELIMITED);
            at = put_key_value(put_varint(at, key_value_bytes(&each)), &each);
        }
    Py_DECREF(pairs);
    return made;
}

/* --- memory */

static void hide(PyObject *each) {
    if (PyTuple_Check(each) || PyList_Check(each)) PyObject_GC_UnTrack(each);
}

static PyObject *gc_untrack_changes(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 2)) return NULL;
    PyObject *changes = given[0], *lists = given[1];
    if (!PyList_Check(changes)) return PyErr_Format(PyExc_TypeError, "a list of changes is expected");
    for (Py_ssize_t n = 0; n < PyList_Size(changes); n++) {
        PyObject *change = PyList_GetItem(changes, n);
        if (!PyTuple_Check(change) || PyTuple_Size(change) != 3)
            return PyErr_Format(PyExc_TypeError, "a change is a tuple of 3 items");
        PyObject *versions = PyDict_GetItemWithError(lists, PyTuple_GetItem(change, 0));
        if (!versions && PyErr_Occurred()) return NULL;
        if (versions) hide(versions);
        hide(PyTuple_GetItem(change, 1));
        hide(PyTuple_GetItem(change, 2));
        hide(change);
    }
    return Py_NewRef(Py_None);
}

#define FAST(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef change_methods[] = {FAST(encode_changes), FAST(decode_newest_versions), FAST(encode_pairs), FAST(gc_untrack_changes), {NULL, NULL, 0, NULL}};
