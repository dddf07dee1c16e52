/* Encodes and decodes the on-disk key records that `state/kv/disk_layout.py` describes, and encodes key-value pairs for
   responses. */
#include "glue.h"

#include "key_value.h"
#include "records.h"

/* The fields of a Python `Version`. The value is not copied. */
typedef struct {
    int64_t main_rev, sub_rev, create_rev, version, lease;
    PyObject *value; /* borrowed reference; None for a deletion */
} key_version;

/* Parses a `Version` tuple. Returns 0 with an exception set on failure. */
static int parse_version(PyObject *obj, key_version *out) {
    if (!PyTuple_Check(obj) || PyTuple_Size(obj) != 6) {
        PyErr_SetString(PyExc_TypeError, "version must be a tuple of 6 items");
        return 0;
    }
    out->main_rev = PyLong_AsLongLong(PyTuple_GetItem(obj, 0));
    out->sub_rev = PyLong_AsLongLong(PyTuple_GetItem(obj, 1));
    out->create_rev = PyLong_AsLongLong(PyTuple_GetItem(obj, 2));
    out->version = PyLong_AsLongLong(PyTuple_GetItem(obj, 3));
    out->value = PyTuple_GetItem(obj, 4);
    out->lease = PyLong_AsLongLong(PyTuple_GetItem(obj, 5));
    return !PyErr_Occurred();
}

static uint8_t *put_bytes(uint8_t *dst, const char *src, size_t size) {
    memcpy(dst, src, size);
    return dst + size;
}

/* Writes the fields that both "r" and "k" records begin with. */
static uint8_t *put_common_fields(uint8_t *dst, const key_version *version) {
    store_be64(dst, (uint64_t)version->create_rev);
    store_be64(dst + 8, (uint64_t)version->version);
    store_be64(dst + 16, (uint64_t)version->lease);
    return dst + 24;
}

/* Allocates a bytes object and stores a pointer to its uninitialized contents in `*data`. */
static PyObject *alloc_bytes(size_t size, uint8_t **data) {
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    *data = result ? (uint8_t *)PyBytes_AsString(result) : NULL;
    return result;
}

/* Appends (key, value) to a list, stealing both references; either may be NULL. Returns 0 with an exception set on
   failure. */
static int append_pair(PyObject *items, PyObject *key, PyObject *value) {
    PyObject *item = key && value ? PyTuple_Pack(2, key, value) : NULL;
    Py_XDECREF(key);
    Py_XDECREF(value);
    int ok = item && PyList_Append(items, item) == 0;
    Py_XDECREF(item);
    return ok;
}

/* Returns the database key of an "r" or "g" record: the prefix, then the position. */
static PyObject *position_db_key(char prefix, const key_version *version) {
    uint8_t *p;
    PyObject *result = alloc_bytes(1 + POSITION_BYTES, &p);
    if (result) {
        *p = (uint8_t)prefix;
        put_position(p + 1, (uint64_t)version->main_rev, (uint32_t)version->sub_rev);
    }
    return result;
}

/* Returns the database key of a "k" record: the key with each NUL escaped as 0 255, then 0 0, then the bitwise
   complement of the position. */
static PyObject *version_db_key(const char *key, size_t size, const key_version *version) {
    size_t nuls = 0;
    for (size_t i = 0; i < size; i++) nuls += !key[i];
    uint8_t *p;
    PyObject *result = alloc_bytes(1 + size + nuls + 2 + POSITION_BYTES, &p);
    if (!result) return NULL;
    *p++ = 'k';
    for (size_t i = 0; i < size; i++) {
        *p++ = (uint8_t)key[i];
        if (!key[i]) *p++ = 255;
    }
    *p++ = 0;
    *p++ = 0;
    put_position(p, ~(uint64_t)version->main_rev, ~(uint32_t)version->sub_rev);
    return result;
}

/* Appends the records of one change to `items`. `previous` is the key's version in the preceding revision, and
   `replaced` is the version that this change supersedes. Either may be absent (main revision 0). Returns 0 with an
   exception set on failure. */
static int encode_change(
    PyObject *items, PyObject *key_obj, const key_version *version, const key_version *previous,
    const key_version *replaced) {
    static char empty[1];
    char *key, *value = empty;
    Py_ssize_t key_size, value_size = 0;
    if (PyBytes_AsStringAndSize(key_obj, &key, &key_size) < 0) return 0;
    int is_deletion = Py_IsNone(version->value);
    if (!is_deletion && PyBytes_AsStringAndSize(version->value, &value, &value_size) < 0) return 0;
    size_t key_bytes = (size_t)key_size, value_bytes = (size_t)value_size;
    if (key_bytes > UINT16_MAX || value_bytes > UINT32_MAX) {
        PyErr_SetString(PyExc_ValueError, "key or value is too long");
        return 0;
    }

    uint8_t *p;
    PyObject *db_value = alloc_bytes(RECORD_HEADER_BYTES + key_bytes + value_bytes, &p);
    if (!db_value) return 0;
    p = put_position(put_common_fields(p, version), (uint64_t)previous->main_rev, (uint32_t)previous->sub_rev);
    store_be16(p, (uint16_t)key_bytes);
    put_bytes(put_bytes(p + 2, key, key_bytes), value, value_bytes);
    if (!append_pair(items, position_db_key('r', version), db_value)) return 0;

    if (!(db_value = alloc_bytes(VERSION_META_BYTES, &p))) return 0;
    store_be32(put_common_fields(p, version), (uint32_t)value_bytes);
    if (!append_pair(items, version_db_key(key, key_bytes, version), db_value)) return 0;

    if (!replaced->main_rev && !is_deletion) return 1;
    if (!(db_value = alloc_bytes(GC_RECORD_HEADER_BYTES + key_bytes, &p))) return 0;
    p = put_position(p, (uint64_t)replaced->main_rev, (uint32_t)replaced->sub_rev);
    *p = (uint8_t)is_deletion;
    put_bytes(p + 1, key, key_bytes);
    return append_pair(items, position_db_key('g', version), db_value);
}

/* Parses an optional version. Both None and a deletion count as absent, because they leave nothing to replace. */
static int parse_live_version(PyObject *obj, key_version *out) {
    *out = (key_version){0};
    if (Py_IsNone(obj)) return 1;
    if (!parse_version(obj, out)) return 0;
    if (Py_IsNone(out->value)) *out = (key_version){0};
    return 1;
}

static PyObject *encode_changes(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    PyObject *changes = PySequence_Tuple(args[0]), *latest = args[1], *items = PyList_New(0);
    int ok = changes && items;
    for (Py_ssize_t i = 0, count = ok ? PyTuple_Size(changes) : 0; ok && i < count; i++) {
        PyObject *change = PyTuple_GetItem(changes, i);
        ok = 0;
        if (!PyTuple_Check(change) || PyTuple_Size(change) != 3) {
            PyErr_SetString(PyExc_TypeError, "change must be a tuple of 3 items");
            break;
        }
        PyObject *key = PyTuple_GetItem(change, 0), *version_obj = PyTuple_GetItem(change, 1);
        PyObject *previous_obj = PyTuple_GetItem(change, 2), *latest_obj = PyDict_GetItemWithError(latest, key);
        if (!latest_obj && PyErr_Occurred()) break;
        key_version version, previous, replaced;
        ok = parse_version(version_obj, &version) && parse_live_version(previous_obj, &previous) &&
             parse_live_version(latest_obj ? latest_obj : previous_obj, &replaced) &&
             encode_change(items, key, &version, &previous, &replaced) && PyDict_SetItem(latest, key, version_obj) == 0;
    }
    Py_XDECREF(changes);
    if (!ok) Py_CLEAR(items);
    return items;
}

/* --- decoding */

/* Extracts the key from the database key of a "k" record, given without its position. Unescapes 0 255 to NUL. */
static PyObject *unescape_key(const char *db_key, size_t size) {
    const char *end = db_key + size - 2, *p = db_key + 1;
    if (!memchr(p, 0, (size_t)(end - p))) return PyBytes_FromStringAndSize(p, end - p);
    char *key = PyMem_Malloc(size), *dst = key;
    if (!key) return PyErr_NoMemory();
    for (; p < end; p += *p ? 1 : 2) *dst++ = *p;
    PyObject *result = PyBytes_FromStringAndSize(key, dst - key);
    PyMem_Free(key);
    return result;
}

/* Builds a `Version` as `tuple.__new__` does, bypassing the Python constructor of the named tuple. */
static PyObject *build_version(PyObject *type, const uint8_t *position, const uint8_t *meta, PyObject *placeholder) {
    int64_t version = (int64_t)load_be64(meta + 8);
    PyObject *fields = Py_BuildValue(
        "((KKLLOL))", ~load_be64(position), (unsigned long long)(uint32_t)~load_be32(position + 8),
        (int64_t)load_be64(meta), version, version ? placeholder : Py_None, (int64_t)load_be64(meta + 16));
    if (!fields) return NULL;
    newfunc tuple_new = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    PyObject *result = tuple_new((PyTypeObject *)type, fields, NULL);
    Py_DECREF(fields);
    return result;
}

static PyObject *decode_newest_versions(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    char *limit, *last, *db_key, *meta;
    Py_ssize_t limit_bytes, last_bytes, db_key_bytes, meta_bytes;
    if (!check_arg_count(nargs, 6) || PyBytes_AsStringAndSize(args[1], &limit, &limit_bytes) < 0 ||
        PyBytes_AsStringAndSize(args[2], &last, &last_bytes) < 0)
        return NULL;
    Py_ssize_t pairs_max = PyLong_AsSsize_t(args[3]);
    if (limit_bytes != POSITION_BYTES || !PyType_Check(args[4]) ||
        !PyType_IsSubtype((PyTypeObject *)args[4], &PyTuple_Type)) {
        PyErr_SetString(PyExc_TypeError, "expected a 12-byte position and a tuple subclass");
        return NULL;
    }
    PyObject *items = PySequence_Tuple(args[0]), *pairs = items ? PyList_New(0) : NULL;
    int ok = pairs != NULL;
    for (Py_ssize_t i = 0, count = ok ? PyTuple_Size(items) : 0;
         ok && i < count && PyList_Size(pairs) < pairs_max; i++) {
        PyObject *item = PyTuple_GetItem(items, i);
        ok = PyTuple_Check(item) && PyTuple_Size(item) == 2 &&
             PyBytes_AsStringAndSize(PyTuple_GetItem(item, 0), &db_key, &db_key_bytes) == 0 &&
             PyBytes_AsStringAndSize(PyTuple_GetItem(item, 1), &meta, &meta_bytes) == 0 &&
             db_key_bytes >= 3 + POSITION_BYTES && meta_bytes == VERSION_META_BYTES;
        if (!ok) break;
        db_key_bytes -= POSITION_BYTES;
        const char *position = db_key + db_key_bytes;
        if (db_key_bytes == last_bytes && !memcmp(db_key, last, (size_t)db_key_bytes)) continue;
        if (memcmp(position, limit, POSITION_BYTES) < 0) continue;
        last = db_key;
        last_bytes = db_key_bytes;
        ok = append_pair(pairs, unescape_key(db_key, (size_t)db_key_bytes),
                         build_version(args[4], (const uint8_t *)position, (const uint8_t *)meta, args[5]));
    }
    if (!ok && !PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "malformed version record");
    if (!ok) Py_CLEAR(pairs);
    Py_XDECREF(items);
    return pairs;
}

/* --- responses */

/* Parses a (key, version) pair. The version must not be a deletion. Returns 0 with an exception set on failure. */
static int parse_pair(PyObject *pair, int keys_only, key_value *out) {
    key_version version;
    char *key, *value;
    Py_ssize_t key_bytes, value_bytes;
    if (!PyTuple_Check(pair) || PyTuple_Size(pair) != 2) {
        PyErr_SetString(PyExc_TypeError, "pair must be a tuple of 2 items");
        return 0;
    }
    if (PyBytes_AsStringAndSize(PyTuple_GetItem(pair, 0), &key, &key_bytes) < 0 ||
        !parse_version(PyTuple_GetItem(pair, 1), &version) ||
        PyBytes_AsStringAndSize(version.value, &value, &value_bytes) < 0)
        return 0;
    out->key = key;
    out->value = value;
    out->key_bytes = (size_t)key_bytes;
    out->value_bytes = keys_only ? 0 : (size_t)value_bytes;
    out->fields[CREATE_REVISION] = (uint64_t)version.create_rev;
    out->fields[MOD_REVISION] = (uint64_t)version.main_rev;
    out->fields[VERSION] = (uint64_t)version.version;
    out->fields[LEASE] = (uint64_t)version.lease;
    return 1;
}

static PyObject *encode_pairs(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 3)) return NULL;
    long field = PyLong_AsLong(args[1]);
    int keys_only = PyObject_IsTrue(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (field < 1 || field > 15)
        return PyErr_Format(PyExc_ValueError, "field number %ld does not fit in a one-byte tag", field);
    PyObject *pairs = PySequence_Tuple(args[0]), *result = NULL;
    if (!pairs) return NULL;
    Py_ssize_t count = PyTuple_Size(pairs), i;
    key_value kv;
    size_t size = 0;
    for (i = 0; i < count && parse_pair(PyTuple_GetItem(pairs, i), keys_only, &kv); i++)
        size += delimited_bytes(key_value_bytes(&kv));
    uint8_t *p;
    if (i == count && (result = alloc_bytes(size, &p)))
        for (i = 0; i < count && parse_pair(PyTuple_GetItem(pairs, i), keys_only, &kv); i++) {
            *p++ = (uint8_t)(field << 3 | WIRE_TYPE_LEN);
            p = put_key_value(put_varint(p, key_value_bytes(&kv)), &kv);
        }
    Py_DECREF(pairs);
    return result;
}

/* --- garbage collection */

static void untrack(PyObject *obj) {
    if (PyTuple_Check(obj) || PyList_Check(obj)) PyObject_GC_UnTrack(obj);
}

static PyObject *gc_untrack_changes(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 2)) return NULL;
    PyObject *changes = args[0], *lists = args[1];
    if (!PyList_Check(changes)) return PyErr_Format(PyExc_TypeError, "expected a list of changes");
    for (Py_ssize_t i = 0; i < PyList_Size(changes); i++) {
        PyObject *change = PyList_GetItem(changes, i);
        if (!PyTuple_Check(change) || PyTuple_Size(change) != 3)
            return PyErr_Format(PyExc_TypeError, "change must be a tuple of 3 items");
        PyObject *versions = PyDict_GetItemWithError(lists, PyTuple_GetItem(change, 0));
        if (!versions && PyErr_Occurred()) return NULL;
        if (versions) untrack(versions);
        untrack(PyTuple_GetItem(change, 1));
        untrack(PyTuple_GetItem(change, 2));
        untrack(change);
    }
    return Py_NewRef(Py_None);
}

#define FASTCALL_METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef change_methods[] = {
    FASTCALL_METHOD(encode_changes),
    FASTCALL_METHOD(decode_newest_versions),
    FASTCALL_METHOD(encode_pairs),
    FASTCALL_METHOD(gc_untrack_changes),
    {NULL, NULL, 0, NULL},
};
