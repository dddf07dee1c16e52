/* The type `RevisionScanner`: reads versions of keys in the order in which they were written, and encodes them as etcd's
   database has them. `state/kv/records.py` describes the records. All of the work is done without the interpreter's
   lock. */
#include "leveldb_store.h"

#include "key_value.h"
#include "records.h"
#include "text.h"

/* The name of an item: main, '_', sub, and 't' for a deletion. */
enum { NAME_BYTES = 17 };

/* Records that are passed over before the next one is looked up instead. */
enum { PASSED_MAX = 16 };

typedef struct {
    PyObject_HEAD
    NativeLevelDb *values;
    buffers held;
    const uint8_t *mains, *subs;
    size_t count, next, piece_bytes;
} RevisionScanner;

/* Appends the item of a record, and its size. */
static outcome put_item(text *items, text *sizes, const uint8_t *place, const uint8_t *record, size_t bytes) {
    if (bytes < RECORD_BYTES || bytes < RECORD_BYTES + (size_t)big16(record + KEY_SIZE_AT)) return DAMAGED;
    uint64_t number = big64(record + 8);
    key_value each = {.key = (const char *)record + RECORD_BYTES, .key_bytes = big16(record + KEY_SIZE_AT)};
    if (number) {
        each.value = each.key + each.key_bytes;
        each.value_bytes = bytes - RECORD_BYTES - each.key_bytes;
        each.numbers[CREATE_REVISION] = big64(record);
        each.numbers[MOD_REVISION] = big64(place);
        each.numbers[VERSION] = number;
        each.numbers[LEASE] = big64(record + 16);
    }
    size_t name_bytes = NAME_BYTES + (number ? 0 : 1), size = name_bytes + key_value_bytes(&each);
    uint8_t *to = extend(items, size), *its_size = extend(sizes, sizeof(uint32_t));
    if (!to || !its_size) return NO_MEMORY;
    put_own32(its_size, (uint32_t)size);
    memcpy(to, place, 8);
    to[8] = '_';
    put_big64(to + 9, big32(place + 8));
    if (!number) to[NAME_BYTES] = 't';
    put_key_value(to + name_bytes, &each);
    return RIGHT;
}

/* Goes to a record, which is before or behind the iterator. Returns whether it is there. */
static int find(void *at, const uint8_t *name, stopwatch *timed) {
    for (int passed = 0;; passed++) {
        size_t bytes;
        const char *entry = leveldb.iter_valid(at) ? leveldb.iter_key(at, &bytes) : NULL;
        if (entry && bytes == 1 + PLACE_BYTES) {
            int order = memcmp(entry, name, bytes);
            if (!order) return 1;
            if (order < 0 && passed < PASSED_MAX) {
                leveldb.iter_next(at);
                continue;
            }
        }
        if (passed > PASSED_MAX) return 0;
        passed = PASSED_MAX;
        leveldb.iter_seek(at, (const char *)name, 1 + PLACE_BYTES);
        has_looked(timed);
    }
}

static PyObject *next(PyObject *given) {
    RevisionScanner *self = (RevisionScanner *)given;
    if (!is_open(self->values)) return NULL;
    text items = {NULL, 0, 0}, sizes = items;
    char *error = NULL;
    void *at = NULL;
    outcome found = RIGHT;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    if (self->next < self->count) at = leveldb.create_iterator(self->values->db, self->values->reads);
    while (found == RIGHT && self->next < self->count && items.used < self->piece_bytes) {
        uint8_t name[1 + PLACE_BYTES] = {'r'};
        put_place(name + 1, own64(self->mains + 8 * self->next), own32(self->subs + 4 * self->next));
        self->next++;
        size_t bytes = 0;
        const char *record = find(at, name, &timed) ? leveldb.iter_value(at, &bytes) : NULL;
        found = record ? put_item(&items, &sizes, name + 1, (const uint8_t *)record, bytes) : DAMAGED;
    }
    found = end_reading(at, found, &error);
    Py_END_ALLOW_THREADS;
    note_pace(self->values, &timed);
    PyObject *made = NULL;
    if (is_right(found, error) && items.used)
        made = Py_BuildValue("(NN)", bytes_or_none(items.at, items.used), bytes_or_none(sizes.at, sizes.used));
    free(items.at);
    free(sizes.at);
    return made;
}

static void dealloc(PyObject *given) {
    RevisionScanner *self = (RevisionScanner *)given;
    let_go(&self->held, NULL);
    Py_XDECREF((PyObject *)self->values);
    free_object(given);
}

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    PyObject *values, *mains, *subs;
    Py_ssize_t piece_bytes;
    static char *known[] = {"", "", "", "chunk_bytes", NULL};
    if (!PyArg_ParseTupleAndKeywords(given, names, "OOO$n", known, &values, &mains, &subs, &piece_bytes)) return NULL;
    if (!is_ordered(values) || piece_bytes < 1) {
        PyErr_SetString(PyExc_TypeError, "a database and a size are expected");
        return NULL;
    }
    RevisionScanner *self = make_object(type);
    if (!self) return NULL;
    self->values = (NativeLevelDb *)Py_NewRef(values);
    self->piece_bytes = (size_t)piece_bytes;
    size_t mains_bytes, subs_bytes;
    if ((self->mains = hold(&self->held, mains, 0, &mains_bytes)) && (self->subs = hold(&self->held, subs, 0, &subs_bytes))) {
        self->count = mains_bytes / 8;
        if (mains_bytes == 8 * self->count && subs_bytes == 4 * self->count) return (PyObject *)self;
        PyErr_SetString(PyExc_ValueError, "these are no places");
    }
    Py_DECREF(self);
    return NULL;
}

static PyType_Slot slots[] = {{Py_tp_new, new},
                              {Py_tp_dealloc, dealloc},
                              {Py_tp_iter, PyObject_SelfIter},
                              {Py_tp_iternext, next},
                              {0, NULL}};

PyType_Spec written_spec = {"rocinante.native._compiled.RevisionScanner", sizeof(RevisionScanner), 0, Py_TPFLAGS_DEFAULT, slots};
