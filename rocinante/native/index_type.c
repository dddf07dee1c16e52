/* The `Index` type: Python bindings for index.h.

   Some calls release the GIL, so another thread could use the same index concurrently. The owner of a table prevents
   that with its own lock. Without such a lock, a conflicting call raises an exception and nothing is corrupted. */
#include "index_type.h"

typedef struct {
    PyObject_HEAD
    row_index index;
    buffer_set bufs; /* keys and buckets */
    int readers, has_writer;
    int is_read_only;
} Index;

static void dealloc(PyObject *op) {
    Index *self = (Index *)op;
    (void)release_buffers(&self->bufs, NULL);
    PyMem_Free(self->index.secrets);
    free_object(op);
}

/* Initializes the index from the constructor's arguments. Returns 0 with an exception set on failure. */
static int init_index(Index *self, PyObject *keys, PyObject *buckets, Py_ssize_t key_bytes, PyObject *secrets) {
    row_index *index = &self->index;
    size_t keys_size, buckets_size, secrets_size;
    buffer_set secrets_buf = {.count = 0};
    int writable = !self->is_read_only;
    if (!(index->keys = acquire_buffer(&self->bufs, keys, writable, &keys_size)) ||
        !(index->buckets = (bucket *)(void *)acquire_buffer(&self->bufs, buckets, writable, &buckets_size)))
        return 0;
    const uint8_t *secrets_data = acquire_buffer(&secrets_buf, secrets, 0, &secrets_size);
    if (!secrets_data) return 0;
    size_t page_bytes = PAGE_BUCKETS * sizeof(bucket);
    int valid = key_bytes > 0 && key_bytes % 8 == 0 && secrets_size == 2 * (size_t)key_bytes &&
                buckets_size >= page_bytes && buckets_size / page_bytes < UINT32_MAX / 4 &&
                (uintptr_t)index->buckets % sizeof(uint32_t) == 0;
    index->capacity = valid ? keys_size / (size_t)key_bytes : 0;
    if (!valid || index->capacity >= UINT32_MAX) {
        PyErr_SetString(PyExc_ValueError, "invalid keys, buckets, key width or secrets for an index");
    } else if ((index->secrets = PyMem_Malloc(secrets_size))) {
        memcpy(index->secrets, secrets_data, secrets_size);
        index->key_bytes = (size_t)key_bytes;
        index->pages_max = buckets_size / page_bytes;
        index->size = 1;
    } else {
        PyErr_NoMemory();
    }
    (void)release_buffers(&secrets_buf, NULL);
    return index->secrets != NULL;
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    PyObject *keys, *buckets, *secrets;
    Py_ssize_t key_bytes;
    int is_read_only = 0;
    static char *keywords[] = {"keys", "buckets", "key_bytes", "secrets", "read_only", NULL};
    if (!PyArg_ParseTupleAndKeywords(
            args, kwargs, "OOnO|p", keywords, &keys, &buckets, &key_bytes, &secrets, &is_read_only))
        return NULL;
    PyObject *self = alloc_object(type);
    if (self) ((Index *)self)->is_read_only = is_read_only;
    if (self && !init_index((Index *)self, keys, buckets, key_bytes, secrets)) {
        Py_DECREF(self);
        return NULL;
    }
    return self;
}

/* Returns whether a reader, or a writer, may use the index now. If not, sets an exception. */
static int check_access(const Index *self, int for_writer) {
    if (self->has_writer || (for_writer && self->readers))
        PyErr_SetString(PyExc_RuntimeError, "the index is in use by another thread");
    else if (for_writer && self->is_read_only)
        PyErr_SetString(PyExc_TypeError, "the index is read-only");
    else
        return 1;
    return 0;
}

const row_index *borrow_index(PyObject *object) {
    if (PyType_GetSlot(Py_TYPE(object), Py_tp_dealloc) != (void *)dealloc) {
        PyErr_SetString(PyExc_TypeError, "expected an Index");
        return NULL;
    }
    const Index *self = (const Index *)object;
    return check_access(self, 0) ? &self->index : NULL;
}

/* Acquires a buffer of keys. Returns 0 with an exception set on failure. */
static int acquire_keys(buffer_set *bufs, const Index *self, PyObject *obj, key_list *keys) {
    keys->first = acquire_strided(bufs, obj, self->index.key_bytes, &keys->count, &keys->stride);
    return keys->first != NULL;
}

static PyObject *find_one(PyObject *op, PyObject *key) {
    const Index *self = (const Index *)op;
    char *data;
    Py_ssize_t size;
    if (!check_access(self, 0) || PyBytes_AsStringAndSize(key, &data, &size) < 0) return NULL;
    if ((size_t)size != self->index.key_bytes) return PyLong_FromLong(-1);
    return PyLong_FromLongLong(index_find_one(&self->index, (const uint8_t *)data));
}

static PyObject *find(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    Index *self = (Index *)op;
    if (!check_arg_count(nargs, 2) || !check_access(self, 0)) return NULL;
    buffer_set bufs = {.count = 0};
    key_list keys;
    size_t rows_bytes;
    uint8_t *rows;
    if (!acquire_keys(&bufs, self, args[0], &keys) || !(rows = acquire_buffer(&bufs, args[1], 1, &rows_bytes)))
        return release_buffers(&bufs, NULL);
    if (rows_bytes != 8 * keys.count) {
        PyErr_SetString(PyExc_ValueError, "expected one output row per key");
        return release_buffers(&bufs, NULL);
    }
    self->readers++;
    RELEASE_GIL_IF_LARGE(keys.count);
    size_t found = index_find(&self->index, &keys, rows);
    REACQUIRE_GIL;
    self->readers--;
    return release_buffers(&bufs, PyLong_FromSize_t(found));
}

/* Returns whether the table has all the rows that `index_add` would allocate. */
static int can_add(
    const row_index *index, const uint8_t *rows, size_t count, const uint8_t *reused, size_t reused_count,
    uint64_t next_row) {
    uint64_t row, needed = 0;
    for (size_t i = 0; i < reused_count; i++) {
        memcpy(&row, reused + 8 * i, sizeof row);
        if (row >= index->capacity) return 0;
    }
    for (size_t i = 0; i < count; i++) {
        memcpy(&row, rows + 8 * i, sizeof row);
        needed += row == UINT64_MAX;
    }
    return needed <= reused_count ||
           (next_row <= index->capacity && needed - reused_count <= index->capacity - next_row);
}

/* Marks the index as being written. Returns a buffer for the surplus rows, or NULL with an exception set. */
static uint8_t *begin_write(Index *self, size_t size) {
    uint8_t *unused = PyMem_Malloc(size ? size : 1);
    if (unused)
        self->has_writer = 1;
    else
        PyErr_NoMemory();
    return unused;
}

/* Ends the write and frees `unused`. Returns the surplus rows as bytes, or NULL with an exception set if `count` is
   negative. */
static PyObject *end_write(Index *self, uint8_t *unused, int64_t count) {
    self->has_writer = 0;
    PyObject *result = NULL;
    if (count < 0)
        PyErr_SetString(PyExc_MemoryError, "the index is full");
    else
        result = PyBytes_FromStringAndSize((const char *)unused, (Py_ssize_t)(8 * count));
    PyMem_Free(unused);
    return result;
}

static PyObject *add(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    Index *self = (Index *)op;
    if (!check_arg_count(nargs, 4) || !check_access(self, 1)) return NULL;
    buffer_set bufs = {.count = 0};
    key_list keys;
    size_t rows_bytes, reused_bytes;
    uint8_t *rows;
    const uint8_t *reused;
    if (!acquire_keys(&bufs, self, args[0], &keys) || !(rows = acquire_buffer(&bufs, args[1], 1, &rows_bytes)) ||
        !(reused = acquire_buffer(&bufs, args[2], 0, &reused_bytes)))
        return release_buffers(&bufs, NULL);
    uint64_t next_row = PyLong_AsUnsignedLongLong(args[3]);
    if (PyErr_Occurred()) return release_buffers(&bufs, NULL);
    if (rows_bytes != 8 * keys.count || reused_bytes % 8) {
        PyErr_SetString(PyExc_ValueError, "expected one output row per key");
        return release_buffers(&bufs, NULL);
    }
    if (!can_add(&self->index, rows, keys.count, reused, reused_bytes / 8, next_row)) {
        PyErr_SetString(PyExc_IndexError, "rows are out of range");
        return release_buffers(&bufs, NULL);
    }
    uint8_t *unused = begin_write(self, rows_bytes);
    if (!unused) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(keys.count);
    int64_t unused_count = index_add(&self->index, &keys, rows, reused, reused_bytes / 8, next_row, unused);
    REACQUIRE_GIL;
    return release_buffers(&bufs, end_write(self, unused, unused_count));
}

/* Returns whether the table has all the rows that `index_find_or_add` would allocate. May overwrite `rows`. */
static int can_find_or_add(
    const row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *free_rows, size_t free_count,
    uint64_t next_row) {
    uint32_t row;
    for (size_t i = 0; i < free_count; i++) {
        memcpy(&row, free_rows + 4 * i, sizeof row);
        if (row >= index->capacity) return 0;
    }
    uint64_t remaining = next_row < index->capacity ? index->capacity - next_row : 0;
    return keys->count <= free_count + remaining ||
           keys->count - index_find(index, keys, rows) <= free_count + remaining;
}

static PyObject *find_or_add(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    Index *self = (Index *)op;
    if (!check_arg_count(nargs, 5) || !check_access(self, 1)) return NULL;
    buffer_set bufs = {.count = 0};
    key_list keys;
    size_t rows_bytes, free_bytes, states_bytes, allocated;
    uint8_t *rows;
    const uint8_t *free_rows, *states;
    if (!acquire_keys(&bufs, self, args[0], &keys) || !(rows = acquire_buffer(&bufs, args[1], 1, &rows_bytes)) ||
        !(free_rows = acquire_buffer(&bufs, args[2], 0, &free_bytes)) ||
        !(states = acquire_buffer(&bufs, args[4], 0, &states_bytes)))
        return release_buffers(&bufs, NULL);
    uint64_t next_row = PyLong_AsUnsignedLongLong(args[3]);
    if (PyErr_Occurred()) return release_buffers(&bufs, NULL);
    if (rows_bytes != 8 * keys.count || free_bytes % 4 || states_bytes < self->index.capacity) {
        PyErr_SetString(PyExc_ValueError, "expected one output row per key and one state per row");
        return release_buffers(&bufs, NULL);
    }
    if (!can_find_or_add(&self->index, &keys, rows, free_rows, free_bytes / 4, next_row)) {
        PyErr_SetString(PyExc_IndexError, "rows are out of range");
        return release_buffers(&bufs, NULL);
    }
    uint8_t *unused = begin_write(self, rows_bytes);
    if (!unused) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(keys.count);
    int64_t unused_count =
        index_find_or_add(&self->index, &keys, rows, free_rows, free_bytes / 4, next_row, states, unused, &allocated);
    REACQUIRE_GIL;
    PyObject *unused_rows = end_write(self, unused, unused_count);
    return release_buffers(&bufs, unused_rows ? Py_BuildValue("(nN)", (Py_ssize_t)allocated, unused_rows) : NULL);
}

static PyObject *insert_one(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    Index *self = (Index *)op;
    if (!check_arg_count(nargs, 2) || !check_access(self, 1)) return NULL;
    char *key;
    Py_ssize_t size;
    uint64_t row = PyLong_AsUnsignedLongLong(args[0]);
    if (PyErr_Occurred() || PyBytes_AsStringAndSize(args[1], &key, &size) < 0) return NULL;
    if (row >= self->index.capacity || (size_t)size != self->index.key_bytes) {
        PyErr_SetString(PyExc_ValueError, "row is out of range, or key has the wrong width");
        return NULL;
    }
    key_list keys = {(const uint8_t *)key, 0, 1};
    uint64_t rows = UINT64_MAX, unused;
    if (index_add(&self->index, &keys, (uint8_t *)&rows, NULL, 0, row, (uint8_t *)&unused) >= 0)
        return Py_NewRef(Py_None);
    PyErr_SetString(PyExc_MemoryError, "the index is full");
    return NULL;
}

static PyObject *remove_rows(PyObject *op, PyObject *obj) {
    Index *self = (Index *)op;
    if (!check_access(self, 1)) return NULL;
    buffer_set bufs = {.count = 0};
    size_t size;
    const uint8_t *rows = acquire_buffer(&bufs, obj, 0, &size);
    if (!rows) return NULL;
    self->has_writer = 1;
    RELEASE_GIL_IF_LARGE(size / 8);
    int ok = size % 8 == 0 && index_remove(&self->index, rows, size / 8);
    REACQUIRE_GIL;
    self->has_writer = 0;
    if (ok) return release_buffers(&bufs, Py_NewRef(Py_None));
    PyErr_SetString(PyExc_ValueError, "a row is not in the index");
    return release_buffers(&bufs, NULL);
}

static PyObject *get_pages(PyObject *self, void *closure) {
    (void)closure;
    const row_index *index = &((const Index *)self)->index;
    uint32_t used = index->size + index->split;
    return PyLong_FromUnsignedLong(used > index->prefaulted_pages ? used : index->prefaulted_pages);
}

static PyObject *get_counts(PyObject *self, void *closure) {
    (void)closure;
    const row_index *index = &((const Index *)self)->index;
    return Py_BuildValue(
        "(iIKIKK)", __builtin_ctz(index->size), index->split, (unsigned long long)index->tombstones, index->sweep_page,
        (unsigned long long)index->removals, (unsigned long long)index->count);
}

static int set_counts(PyObject *op, PyObject *value, void *closure) {
    (void)closure;
    Index *self = (Index *)op;
    row_index *index = &self->index;
    if (self->has_writer || self->readers) return check_access(self, 1) - 1;
    PyObject *counts = value ? PySequence_Tuple(value) : NULL;
    unsigned long long values[6] = {0};
    int valid = counts && PyTuple_Size(counts) == 6;
    for (Py_ssize_t i = 0; valid && i < 6; i++) {
        values[i] = PyLong_AsUnsignedLongLong(PyTuple_GetItem(counts, i));
        valid = !PyErr_Occurred();
    }
    Py_XDECREF(counts);
    /* All pages that the counts refer to must fit in the bucket array. */
    if (!valid || values[0] > 30 || values[1] >= 1ull << values[0] ||
        (1ull << values[0]) + values[1] > index->pages_max) {
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "invalid counts for this index");
        return -1;
    }
    index->size = UINT32_C(1) << values[0];
    index->split = (uint32_t)values[1];
    index->prefaulted_pages = index->size + index->split;
    index->tombstones = values[2];
    index->sweep_page = values[3] < index->pages_max ? (uint32_t)values[3] : 0;
    index->removals = values[4];
    index->count = values[5];
    return 0;
}

static PyMethodDef methods[] = {
    {"find_one", find_one, METH_O, NULL},
    {"find", (PyCFunction)(void (*)(void))find, METH_FASTCALL, NULL},
    {"add", (PyCFunction)(void (*)(void))add, METH_FASTCALL, NULL},
    {"find_or_add", (PyCFunction)(void (*)(void))find_or_add, METH_FASTCALL, NULL},
    {"insert_one", (PyCFunction)(void (*)(void))insert_one, METH_FASTCALL, NULL},
    {"remove", remove_rows, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};
static PyGetSetDef getset[] = {
    {"counts", get_counts, set_counts, NULL, NULL},
    {"pages", get_pages, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};
static PyType_Slot slots[] = {
    {Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {Py_tp_getset, getset}, {0, NULL}};
PyType_Spec index_spec = {"rocinante.native._compiled.Index", sizeof(Index), 0, Py_TPFLAGS_DEFAULT, slots};
