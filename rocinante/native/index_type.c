/* Python's side of index.h: the type `Index`. Some work runs without the interpreter's lock, so another thread might
   use the same index. The owner of a table has a lock of its own against that. Without one, a call raises an exception,
   and nothing is damaged. */
#include "glue.h"

#include "index.h"

typedef struct {
    PyObject_HEAD
    row_index index;
    buffers held; /* keys and lanes */
    int readers, has_writer;
    int is_read_only;
} Index;

static void dealloc(PyObject *self) {
    Index *mine = (Index *)self;
    (void)let_go(&mine->held, NULL);
    PyMem_Free(mine->index.secrets);
    free_object(self);
}

/* Sets the index up with the arguments of `new`. Returns 0 with an exception. */
static int begin(Index *self, PyObject *keys, PyObject *lanes, Py_ssize_t key_bytes, PyObject *secrets) {
    row_index *index = &self->index;
    size_t keys_size, lanes_size, secrets_size;
    buffers other = {.count = 0};
    int writes = !self->is_read_only;
    if (!(index->keys = hold(&self->held, keys, writes, &keys_size)) ||
        !(index->buckets = (bucket *)(void *)hold(&self->held, lanes, writes, &lanes_size)))
        return 0;
    const uint8_t *given = hold(&other, secrets, 0, &secrets_size);
    if (!given) return 0;
    size_t page = PAGE_BUCKETS * sizeof(bucket);
    int fits = key_bytes > 0 && key_bytes % 8 == 0 && secrets_size == 2 * (size_t)key_bytes && lanes_size >= page &&
               lanes_size / page < UINT32_MAX / 4 && (uintptr_t)index->buckets % sizeof(uint32_t) == 0;
    index->capacity = fits ? keys_size / (size_t)key_bytes : 0;
    if (!fits || index->capacity >= UINT32_MAX) {
        PyErr_SetString(PyExc_ValueError, "an index cannot be made of these arrays");
    } else if ((index->secrets = PyMem_Malloc(secrets_size))) {
        memcpy(index->secrets, given, secrets_size);
        index->key_bytes = (size_t)key_bytes;
        index->pages_max = lanes_size / page;
        index->size = 1;
    } else {
        PyErr_NoMemory();
    }
    (void)let_go(&other, NULL);
    return index->secrets != NULL;
}

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    PyObject *keys, *lanes, *secrets;
    Py_ssize_t key_bytes;
    int is_read_only = 0;
    static char *known[] = {"keys", "buckets", "key_bytes", "secrets", "read_only", NULL};
    if (!PyArg_ParseTupleAndKeywords(
            given, names, "OOnO|p", known, &keys, &lanes, &key_bytes, &secrets, &is_read_only))
        return NULL;
    PyObject *self = make_object(type);
    if (self) ((Index *)self)->is_read_only = is_read_only;
    if (self && !begin((Index *)self, keys, lanes, key_bytes, secrets)) {
        Py_DECREF(self);
        return NULL;
    }
    return self;
}

/* Whether a reader, or a writer, may use the index now. If not, an exception is set. */
static int is_idle(const Index *self, int for_writer) {
    if (self->has_writer || (for_writer && self->readers))
        PyErr_SetString(PyExc_RuntimeError, "the index is in use by another thread");
    else if (for_writer && self->is_read_only)
        PyErr_SetString(PyExc_TypeError, "the index is for reading only");
    else
        return 1;
    return 0;
}

/* Reads the keys of a call. Returns 0 with an exception. */
static int read_keys(buffers *held, const Index *self, PyObject *given, key_list *keys) {
    keys->first = hold_items(held, given, self->index.key_bytes, &keys->count, &keys->stride);
    return keys->first != NULL;
}

static PyObject *find_one(PyObject *self, PyObject *key) {
    const Index *mine = (const Index *)self;
    char *at;
    Py_ssize_t bytes;
    if (!is_idle(mine, 0) || PyBytes_AsStringAndSize(key, &at, &bytes) < 0) return NULL;
    if ((size_t)bytes != mine->index.key_bytes) return PyLong_FromLong(-1);
    return PyLong_FromLongLong(index_find_one(&mine->index, (const uint8_t *)at));
}

static PyObject *find(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    Index *mine = (Index *)self;
    if (!takes(count, 2) || !is_idle(mine, 0)) return NULL;
    buffers held = {.count = 0};
    key_list keys;
    size_t room;
    uint8_t *rows;
    if (!read_keys(&held, mine, given[0], &keys) || !(rows = hold(&held, given[1], 1, &room))) return let_go(&held, NULL);
    if (room != 8 * keys.count) {
        PyErr_SetString(PyExc_ValueError, "each key needs a place for its row");
        return let_go(&held, NULL);
    }
    mine->readers++;
    OTHERS_MAY_RUN(keys.count);
    size_t found = index_find(&mine->index, &keys, rows);
    OTHERS_WAIT;
    mine->readers--;
    return let_go(&held, PyLong_FromSize_t(found));
}

/* Whether the table has all rows that `index_add` would take. */
static int has_rows(
    const row_index *index, const uint8_t *rows, size_t count, const uint8_t *reused, size_t reused_count, uint64_t next) {
    uint64_t row, wanted = 0;
    for (size_t n = 0; n < reused_count; n++) {
        memcpy(&row, reused + 8 * n, sizeof row);
        if (row >= index->capacity) return 0;
    }
    for (size_t n = 0; n < count; n++) {
        memcpy(&row, rows + 8 * n, sizeof row);
        wanted += row == UINT64_MAX;
    }
    return wanted <= reused_count || (next <= index->capacity && wanted - reused_count <= index->capacity - next);
}

/* Begins to add keys. Returns room for the rows that no key has in the end, or NULL with an exception. */
static uint8_t *begin_write(Index *self, size_t bytes) {
    uint8_t *unused = PyMem_Malloc(bytes ? bytes : 1);
    if (unused)
        self->has_writer = 1;
    else
        PyErr_NoMemory();
    return unused;
}

/* Ends the adding. Returns these rows as bytes, or NULL with an exception if `count` is below 0. */
static PyObject *end_write(Index *self, uint8_t *unused, int64_t count) {
    self->has_writer = 0;
    PyObject *made = NULL;
    if (count < 0)
        PyErr_SetString(PyExc_MemoryError, "the index has no room for more pages");
    else
        made = PyBytes_FromStringAndSize((const char *)unused, (Py_ssize_t)(8 * count));
    PyMem_Free(unused);
    return made;
}

static PyObject *add(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    Index *mine = (Index *)self;
    if (!takes(count, 4) || !is_idle(mine, 1)) return NULL;
    buffers held = {.count = 0};
    key_list keys;
    size_t room, reused_bytes;
    uint8_t *rows;
    const uint8_t *reused;
    if (!read_keys(&held, mine, given[0], &keys) || !(rows = hold(&held, given[1], 1, &room)) ||
        !(reused = hold(&held, given[2], 0, &reused_bytes)))
        return let_go(&held, NULL);
    uint64_t next = PyLong_AsUnsignedLongLong(given[3]);
    if (PyErr_Occurred()) return let_go(&held, NULL);
    if (room != 8 * keys.count || reused_bytes % 8) {
        PyErr_SetString(PyExc_ValueError, "each key needs a place for its row");
        return let_go(&held, NULL);
    }
    if (!has_rows(&mine->index, rows, keys.count, reused, reused_bytes / 8, next)) {
        PyErr_SetString(PyExc_IndexError, "the table has no such rows");
        return let_go(&held, NULL);
    }
    uint8_t *unused = begin_write(mine, room);
    if (!unused) return let_go(&held, NULL);
    OTHERS_MAY_RUN(keys.count);
    int64_t doubles = index_add(&mine->index, &keys, rows, reused, reused_bytes / 8, next, unused);
    OTHERS_WAIT;
    return let_go(&held, end_write(mine, unused, doubles));
}

/* Whether the table has all rows that `index_take` would take; `rows` is written to. */
static int has_free(
    const row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *free, size_t free_count, uint64_t next) {
    uint32_t row;
    for (size_t n = 0; n < free_count; n++) {
        memcpy(&row, free + 4 * n, sizeof row);
        if (row >= index->capacity) return 0;
    }
    uint64_t left = next < index->capacity ? index->capacity - next : 0;
    return keys->count <= free_count + left || keys->count - index_find(index, keys, rows) <= free_count + left;
}

static PyObject *take(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    Index *mine = (Index *)self;
    if (!takes(count, 5) || !is_idle(mine, 1)) return NULL;
    buffers held = {.count = 0};
    key_list keys;
    size_t room, free_bytes, states_bytes, taken;
    uint8_t *rows;
    const uint8_t *free, *states;
    if (!read_keys(&held, mine, given[0], &keys) || !(rows = hold(&held, given[1], 1, &room)) ||
        !(free = hold(&held, given[2], 0, &free_bytes)) || !(states = hold(&held, given[4], 0, &states_bytes)))
        return let_go(&held, NULL);
    uint64_t next = PyLong_AsUnsignedLongLong(given[3]);
    if (PyErr_Occurred()) return let_go(&held, NULL);
    if (room != 8 * keys.count || free_bytes % 4 || states_bytes < mine->index.capacity) {
        PyErr_SetString(PyExc_ValueError, "each key needs a place for its row, and each row a state");
        return let_go(&held, NULL);
    }
    if (!has_free(&mine->index, &keys, rows, free, free_bytes / 4, next)) {
        PyErr_SetString(PyExc_IndexError, "the table has no such rows");
        return let_go(&held, NULL);
    }
    uint8_t *unused = begin_write(mine, room);
    if (!unused) return let_go(&held, NULL);
    OTHERS_MAY_RUN(keys.count);
    int64_t doubles = index_take(&mine->index, &keys, rows, free, free_bytes / 4, next, states, unused, &taken);
    OTHERS_WAIT;
    PyObject *given_back = end_write(mine, unused, doubles);
    return let_go(&held, given_back ? Py_BuildValue("(nN)", (Py_ssize_t)taken, given_back) : NULL);
}

static PyObject *insert_one(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    Index *mine = (Index *)self;
    if (!takes(count, 2) || !is_idle(mine, 1)) return NULL;
    char *key;
    Py_ssize_t bytes;
    uint64_t row = PyLong_AsUnsignedLongLong(given[0]);
    if (PyErr_Occurred() || PyBytes_AsStringAndSize(given[1], &key, &bytes) < 0) return NULL;
    if (row >= mine->index.capacity || (size_t)bytes != mine->index.key_bytes) {
        PyErr_SetString(PyExc_ValueError, "the table has no such row, or no such keys");
        return NULL;
    }
    key_list keys = {(const uint8_t *)key, 0, 1};
    uint64_t rows = UINT64_MAX, unused;
    if (index_add(&mine->index, &keys, (uint8_t *)&rows, NULL, 0, row, (uint8_t *)&unused) >= 0)
        return Py_NewRef(Py_None);
    PyErr_SetString(PyExc_MemoryError, "the index has no room for more pages");
    return NULL;
}

static PyObject *remove_rows(PyObject *self, PyObject *given) {
    Index *mine = (Index *)self;
    if (!is_idle(mine, 1)) return NULL;
    buffers held = {.count = 0};
    size_t bytes;
    const uint8_t *rows = hold(&held, given, 0, &bytes);
    if (!rows) return NULL;
    mine->has_writer = 1;
    OTHERS_MAY_RUN(bytes / 8);
    int done = bytes % 8 == 0 && index_remove(&mine->index, rows, bytes / 8);
    OTHERS_WAIT;
    mine->has_writer = 0;
    if (done) return let_go(&held, Py_NewRef(Py_None));
    PyErr_SetString(PyExc_ValueError, "a row is not in the index");
    return let_go(&held, NULL);
}

static PyObject *get_pages(PyObject *self, void *closure) {
    (void)closure;
    const row_index *index = &((const Index *)self)->index;
    uint32_t used = index->size + index->split;
    return PyLong_FromUnsignedLong(used > index->ready ? used : index->ready);
}

static PyObject *get_counts(PyObject *self, void *closure) {
    (void)closure;
    const row_index *index = &((const Index *)self)->index;
    return Py_BuildValue(
        "(iIKIKK)", __builtin_ctz(index->size), index->split, (unsigned long long)index->left, index->sweep_at,
        (unsigned long long)index->swept, (unsigned long long)index->count);
}

static int set_counts(PyObject *self, PyObject *given, void *closure) {
    (void)closure;
    Index *mine = (Index *)self;
    row_index *index = &mine->index;
    if (mine->has_writer || mine->readers) return is_idle(mine, 1) - 1;
    PyObject *counts = given ? PySequence_Tuple(given) : NULL;
    unsigned long long number[6] = {0};
    int fits = counts && PyTuple_Size(counts) == 6;
    for (Py_ssize_t n = 0; fits && n < 6; n++) {
        number[n] = PyLong_AsUnsignedLongLong(PyTuple_GetItem(counts, n));
        fits = !PyErr_Occurred();
    }
    Py_XDECREF(counts);
    /* All of a round's pages are there, for a round begins before its last page is split. */
    if (!fits || number[0] > 30 || number[1] >= 1ull << number[0] || (1ull << number[0]) + number[1] > index->pages_max) {
        if (!PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "these are no counts of such an index");
        return -1;
    }
    index->size = UINT32_C(1) << number[0];
    index->split = (uint32_t)number[1];
    index->ready = index->size + index->split;
    index->left = number[2];
    index->sweep_at = number[3] < index->pages_max ? (uint32_t)number[3] : 0;
    index->swept = number[4];
    index->count = number[5];
    return 0;
}

static PyMethodDef methods[] = {
    {"find_one", find_one, METH_O, NULL},
    {"find", (PyCFunction)(void (*)(void))find, METH_FASTCALL, NULL},
    {"add", (PyCFunction)(void (*)(void))add, METH_FASTCALL, NULL},
    {"find_or_add", (PyCFunction)(void (*)(void))take, METH_FASTCALL, NULL},
    {"insert_one", (PyCFunction)(void (*)(void))insert_one, METH_FASTCALL, NULL},
    {"remove", remove_rows, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};
static PyGetSetDef numbers[] = {
    {"counts", get_counts, set_counts, NULL, NULL},
    {"pages", get_pages, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};
static PyType_Slot slots[] = {
    {Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {Py_tp_getset, numbers}, {0, NULL}};
PyType_Spec index_spec = {"rocinante.native._compiled.Index", sizeof(Index), 0, Py_TPFLAGS_DEFAULT, slots};
