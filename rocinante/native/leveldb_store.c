/* The type `NativeLevelDb`: a database of LevelDB, by the C interface of the library that plyvel has loaded.

   plyvel releases the interpreter's lock for each single item, and in a busy process each release is a switch of
   threads. Here one call reads or writes many items, and releases the lock once. */
#include "leveldb_store.h"

#include <stdlib.h>
#include <sys/resource.h>
#include <time.h>

struct leveldb leveldb;

/* The address of a function by its name; NULL with an exception. */
static void *find_one(PyObject *address_of, const char *name) {
    PyObject *address = PyObject_CallFunction(address_of, "s", name);
    void *found = address ? PyLong_AsVoidPtr(address) : NULL;
    Py_XDECREF(address);
    if (!found && !PyErr_Occurred()) PyErr_Format(PyExc_ImportError, "%s has no address", name);
    return found;
}

/* Finds LevelDB's functions. Python looks them up, because not every C library that this module runs with has `dlsym`
   in itself. Returns 0 with an exception. */
static int find_leveldb(PyObject *address_of) {
    if (leveldb.free) return 1; /* the last one: all were found before */
    int is_missing = 0;
#define FIND(result, name, given)                                                                                      \
    if (!is_missing && !(*(void **)(void *)&leveldb.name = find_one(address_of, "leveldb_" #name))) is_missing = 1;
    LEVELDB(FIND)
    return !is_missing;
}

PyObject *failed(char *error) {
    PyErr_SetString(PyExc_OSError, error);
    leveldb.free(error);
    return NULL;
}

outcome end_reading(void *iterator, outcome found, char **error) {
    if (iterator) {
        if (!*error) leveldb.iter_get_error(iterator, error);
        leveldb.iter_destroy(iterator);
    }
    return *error ? FAILED : found;
}

int is_right(outcome found, char *error) {
    if (error) failed(error);
    else if (found == NO_MEMORY) PyErr_NoMemory();
    else if (found != RIGHT) PyErr_SetString(PyExc_OSError, "the records of a key do not belong together");
    return found == RIGHT;
}

static int slice_of(PyObject *given, slice *found) {
    char *at;
    Py_ssize_t bytes;
    if (PyBytes_AsStringAndSize(given, &at, &bytes) < 0) return 0;
    *found = (slice){at, (size_t)bytes};
    return 1;
}

int is_open(const NativeLevelDb *self) {
    if (!self->db) PyErr_SetString(PyExc_RuntimeError, "the database is closed");
    return self->db != NULL;
}

/* --- opening and closing */

static void close_it(NativeLevelDb *self) {
    void *db = self->db;
    self->db = NULL;
    if (db) {
        Py_BEGIN_ALLOW_THREADS;
        leveldb.close(db);
        Py_END_ALLOW_THREADS;
    }
    if (self->cache) leveldb.cache_destroy(self->cache);
    if (self->filter) leveldb.filterpolicy_destroy(self->filter);
    if (self->reads) leveldb.readoptions_destroy(self->reads);
    self->cache = self->filter = self->reads = NULL;
}

static void dealloc(PyObject *self) {
    close_it((NativeLevelDb *)self);
    free_object(self);
}

int is_ordered(PyObject *given) { return PyType_GetSlot(Py_TYPE(given), Py_tp_dealloc) == (void *)(uintptr_t)dealloc; }

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    const char *path;
    PyObject *address_of;
    int create, files_open, bloom_bits;
    Py_ssize_t cache_bytes, write_buffer_bytes, file_bytes;
    static char *known[] = {
        "address_of", "path", "create", "cache_bytes", "write_buffer_bytes", "file_bytes", "files_open", "bloom_bits", NULL};
    if (!PyArg_ParseTupleAndKeywords(
            given, names, "Oyp$nnnii", known, &address_of, &path, &create, &cache_bytes, &write_buffer_bytes, &file_bytes,
            &files_open, &bloom_bits) ||
        !find_leveldb(address_of))
        return NULL;
    NativeLevelDb *self = make_object(type);
    if (!self) return NULL;
    self->cache = leveldb.cache_create_lru((size_t)cache_bytes);
    if (bloom_bits) self->filter = leveldb.filterpolicy_create_bloom(bloom_bits);
    self->reads = leveldb.readoptions_create();
    leveldb.readoptions_set_verify_checksums(self->reads, 1);
    void *options = leveldb.options_create();
    leveldb.options_set_create_if_missing(options, (unsigned char)create);
    leveldb.options_set_error_if_exists(options, (unsigned char)create);
    leveldb.options_set_paranoid_checks(options, 1);
    leveldb.options_set_write_buffer_size(options, (size_t)write_buffer_bytes);
    leveldb.options_set_max_file_size(options, (size_t)file_bytes);
    leveldb.options_set_max_open_files(options, files_open);
    leveldb.options_set_cache(options, self->cache);
    if (self->filter) leveldb.options_set_filter_policy(options, self->filter);
    char *error = NULL;
    Py_BEGIN_ALLOW_THREADS;
    self->db = leveldb.open(options, path, &error);
    leveldb.options_destroy(options);
    Py_END_ALLOW_THREADS;
    if (!error) return (PyObject *)self;
    Py_DECREF(self);
    return failed(error);
}

static PyObject *shut(PyObject *self, PyObject *nothing) {
    (void)nothing;
    close_it((NativeLevelDb *)self);
    return Py_NewRef(Py_None);
}

/* --- reading */

/* A look-up takes less than this unless it has to wait for the disk. */
static const double WAIT_S = 0.0003;

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

/* How often this thread went to sleep by itself; -1: the system does not count that for each thread. */
static long count_sleeps(void) {
#ifdef RUSAGE_THREAD
    struct rusage used;
    if (!getrusage(RUSAGE_THREAD, &used)) return used.ru_nvcsw;
#endif
    return -1;
}

stopwatch begin_looking(void) { return (stopwatch){now_s(), count_sleeps(), 0}; }

void has_looked(stopwatch *timed) {
    double last_s = timed->last_s;
    timed->last_s = now_s();
    if (timed->last_s - last_s <= WAIT_S || timed->has_waited) return;
    long sleeps = count_sleeps();
    timed->has_waited = sleeps < 0 || sleeps != timed->sleeps;
}

void note_pace(NativeLevelDb *self, const stopwatch *timed) {
    self->looked_s = timed->last_s;
    if (timed->has_waited) self->waited_s = timed->last_s;
}

static PyObject *pace(PyObject *self, PyObject *nothing) {
    (void)nothing;
    return Py_BuildValue("dd", ((NativeLevelDb *)self)->looked_s, ((NativeLevelDb *)self)->waited_s);
}

static PyObject *get(PyObject *self, PyObject *key) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slice wanted;
    if (!is_open(mine) || !slice_of(key, &wanted)) return NULL;
    size_t bytes = 0;
    char *error = NULL, *value;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    value = leveldb.get(mine->db, mine->reads, wanted.at, wanted.bytes, &bytes, &error);
    has_looked(&timed);
    Py_END_ALLOW_THREADS;
    note_pace(mine, &timed);
    if (error) return failed(error);
    if (!value) return Py_NewRef(Py_None);
    PyObject *made = PyBytes_FromStringAndSize(value, (Py_ssize_t)bytes);
    leveldb.free(value);
    return made;
}

/* Items one behind the other, each with its two sizes before it. */
typedef struct {
    char *at;
    size_t used, room, count;
} items;

/* Returns 0 without memory. */
static int keep(items *found, slice key, slice value) {
    size_t sizes[2] = {key.bytes, value.bytes}, used = found->used + sizeof sizes + key.bytes + value.bytes;
    if (used > found->room) {
        size_t room = 2 * used + 256;
        char *at = realloc(found->at, room);
        if (!at) return 0;
        found->at = at;
        found->room = room;
    }
    char *to = found->at + found->used;
    memcpy(to, sizes, sizeof sizes);
    memcpy(to + sizeof sizes, key.at, key.bytes);
    memcpy(to + sizeof sizes + key.bytes, value.at, value.bytes);
    found->used = used;
    found->count++;
    return 1;
}

/* The next item as a tuple. */
static PyObject *item_at(const char **at) {
    size_t sizes[2];
    memcpy(sizes, *at, sizeof sizes);
    const char *key = *at + sizeof sizes, *value = key + sizes[0];
    *at = value + sizes[1];
    PyObject *first = PyBytes_FromStringAndSize(key, (Py_ssize_t)sizes[0]);
    PyObject *second = PyBytes_FromStringAndSize(value, (Py_ssize_t)sizes[1]);
    PyObject *item = first && second ? PyTuple_Pack(2, first, second) : NULL;
    Py_XDECREF(first);
    Py_XDECREF(second);
    return item;
}

static int is_before(slice key, slice stop) {
    int order = memcmp(key.at, stop.at, key.bytes < stop.bytes ? key.bytes : stop.bytes);
    return order < 0 || (!order && key.bytes < stop.bytes);
}

/* Collects the items from where the iterator is, before `stop`. Returns whether these are all; -1 without memory. */
static int collect(void *at, slice stop, size_t items_max, size_t bytes_max, items *found) {
    size_t count = 0, bytes = 0;
    for (; leveldb.iter_valid(at); leveldb.iter_next(at)) {
        slice key, value;
        key.at = leveldb.iter_key(at, &key.bytes);
        if (!is_before(key, stop)) return 1;
        if (count >= items_max || bytes > bytes_max) return 0;
        value.at = leveldb.iter_value(at, &value.bytes);
        if (!keep(found, key, value)) return -1;
        count++;
        bytes += value.bytes;
    }
    return 1;
}

/* Ends a read by an iterator. Returns 0 with an exception if it has failed. */
static int end_read(char *error, int done) {
    if (error) {
        (void)failed(error);
        return 0;
    }
    if (done < 0) PyErr_NoMemory();
    return done >= 0;
}

static PyObject *scan(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slice start, stop;
    if (!takes(count, 4) || !is_open(mine) || !slice_of(given[0], &start) || !slice_of(given[1], &stop)) return NULL;
    size_t items_max = PyLong_AsSize_t(given[2]), bytes_max = PyLong_AsSize_t(given[3]);
    if (PyErr_Occurred()) return NULL;
    items found = {NULL, 0, 0, 0};
    char *error = NULL;
    int is_all;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    void *at = leveldb.create_iterator(mine->db, mine->reads);
    leveldb.iter_seek(at, start.at, start.bytes);
    has_looked(&timed);
    is_all = collect(at, stop, items_max, bytes_max, &found);
    leveldb.iter_get_error(at, &error);
    leveldb.iter_destroy(at);
    Py_END_ALLOW_THREADS;
    note_pace(mine, &timed);
    PyObject *list = end_read(error, is_all) ? PyList_New((Py_ssize_t)found.count) : NULL, *result = NULL;
    const char *next = found.at;
    for (size_t n = 0; list && n < found.count; n++) {
        PyObject *item = item_at(&next);
        if (!item) Py_CLEAR(list);
        if (item) PyList_SetItem(list, (Py_ssize_t)n, item);
    }
    free(found.at);
    if (list) result = PyTuple_Pack(2, list, is_all ? Py_True : Py_False);
    Py_XDECREF(list);
    return result;
}

/* --- many keys at once */

/* The bytes objects of a sequence, held while other threads run. */
typedef struct {
    PyObject *held;
    slice *at;
    size_t count;
} slices;

static void let_slices_go(slices *given) {
    PyMem_Free(given->at);
    Py_CLEAR(given->held);
}

/* Returns 0 with an exception. */
static int take_slices(PyObject *sequence, slices *taken) {
    *taken = (slices){PySequence_Tuple(sequence), NULL, 0};
    if (!taken->held) return 0;
    taken->count = (size_t)PyTuple_Size(taken->held);
    taken->at = PyMem_Calloc(taken->count + 1, sizeof(slice));
    int is_right = taken->at != NULL;
    if (!is_right) PyErr_NoMemory();
    for (size_t n = 0; is_right && n < taken->count; n++)
        is_right = slice_of(PyTuple_GetItem(taken->held, (Py_ssize_t)n), &taken->at[n]);
    if (!is_right) let_slices_go(taken);
    return is_right;
}

static PyObject *get_all(PyObject *self, PyObject *keys) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slices wanted;
    if (!is_open(mine) || !take_slices(keys, &wanted)) return NULL;
    char *error = NULL;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    for (size_t n = 0; n < wanted.count; n++) { /* each value takes the place of its key */
        slice *each = &wanted.at[n];
        each->at = error ? NULL : leveldb.get(mine->db, mine->reads, each->at, each->bytes, &each->bytes, &error);
        has_looked(&timed);
    }
    Py_END_ALLOW_THREADS;
    note_pace(mine, &timed);
    PyObject *list = error ? failed(error) : PyList_New((Py_ssize_t)wanted.count);
    for (size_t n = 0; n < wanted.count; n++) {
        slice *each = &wanted.at[n];
        PyObject *value = NULL;
        if (list) value = each->at ? PyBytes_FromStringAndSize(each->at, (Py_ssize_t)each->bytes) : Py_NewRef(Py_None);
        if (list && !value) Py_CLEAR(list);
        if (value) PyList_SetItem(list, (Py_ssize_t)n, value);
        if (each->at) leveldb.free((void *)each->at);
    }
    let_slices_go(&wanted);
    return list;
}

static PyObject *seek_all(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slices starts, stops;
    if (!takes(count, 2) || !is_open(mine) || !take_slices(given[0], &starts)) return NULL;
    if (!take_slices(given[1], &stops)) {
        let_slices_go(&starts);
        return NULL;
    }
    size_t wanted = starts.count < stops.count ? starts.count : stops.count;
    items found = {NULL, 0, 0, 0};
    char *error = NULL;
    int done = 1;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    void *at = leveldb.create_iterator(mine->db, mine->reads);
    for (size_t n = 0; done && n < wanted; n++) {
        slice key = {NULL, 0}, value;
        leveldb.iter_seek(at, starts.at[n].at, starts.at[n].bytes);
        has_looked(&timed);
        int is_there = leveldb.iter_valid(at);
        if (is_there) key.at = leveldb.iter_key(at, &key.bytes);
        starts.at[n].bytes = is_there && is_before(key, stops.at[n]); /* from now on, whether there is one */
        if (!starts.at[n].bytes) continue;
        value.at = leveldb.iter_value(at, &value.bytes);
        done = keep(&found, key, value);
    }
    leveldb.iter_get_error(at, &error);
    leveldb.iter_destroy(at);
    Py_END_ALLOW_THREADS;
    note_pace(mine, &timed);
    PyObject *list = end_read(error, done ? 1 : -1) ? PyList_New((Py_ssize_t)wanted) : NULL;
    const char *next = found.at;
    for (size_t n = 0; list && n < wanted; n++) {
        PyObject *item = starts.at[n].bytes ? item_at(&next) : Py_NewRef(Py_None);
        if (!item) Py_CLEAR(list);
        if (item) PyList_SetItem(list, (Py_ssize_t)n, item);
    }
    free(found.at);
    let_slices_go(&starts);
    let_slices_go(&stops);
    return list;
}

/* --- writing */

/* Adds the items and the removed keys to a batch. Returns 0 with an exception. */
static int fill(void *batch, PyObject *added, PyObject *removed) {
    slice key, value;
    for (Py_ssize_t n = 0, count = PyList_Size(added); n < count; n++) {
        PyObject *item = PyList_GetItem(added, n);
        if (!PyTuple_Check(item) || PyTuple_Size(item) != 2) {
            PyErr_SetString(PyExc_TypeError, "an item is a tuple of a key and a value");
            return 0;
        }
        if (!slice_of(PyTuple_GetItem(item, 0), &key) || !slice_of(PyTuple_GetItem(item, 1), &value)) return 0;
        leveldb.writebatch_put(batch, key.at, key.bytes, value.at, value.bytes);
    }
    for (Py_ssize_t n = 0, count = PyList_Size(removed); n < count; n++) {
        if (!slice_of(PyList_GetItem(removed, n), &key)) return 0;
        leveldb.writebatch_delete(batch, key.at, key.bytes);
    }
    return 1;
}

static PyObject *write_all(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    if (!takes(count, 3) || !is_open(mine)) return NULL;
    int is_synced = PyObject_IsTrue(given[2]);
    if (!PyList_Check(given[0]) || !PyList_Check(given[1]) || is_synced < 0) {
        PyErr_SetString(PyExc_TypeError, "write takes a list of items, a list of removed keys, and a bool");
        return NULL;
    }
    void *batch = leveldb.writebatch_create(), *options = leveldb.writeoptions_create();
    leveldb.writeoptions_set_sync(options, (unsigned char)is_synced);
    char *error = NULL;
    int is_right = fill(batch, given[0], given[1]);
    if (is_right) {
        Py_BEGIN_ALLOW_THREADS;
        leveldb.write(mine->db, options, batch, &error);
        Py_END_ALLOW_THREADS;
    }
    leveldb.writebatch_destroy(batch);
    leveldb.writeoptions_destroy(options);
    if (error) return failed(error);
    return is_right ? Py_NewRef(Py_None) : NULL;
}

static PyObject *size(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slice start, stop;
    if (!takes(count, 2) || !is_open(mine) || !slice_of(given[0], &start) || !slice_of(given[1], &stop)) return NULL;
    uint64_t bytes = 0;
    Py_BEGIN_ALLOW_THREADS;
    leveldb.approximate_sizes(mine->db, 1, &start.at, &start.bytes, &stop.at, &stop.bytes, &bytes);
    Py_END_ALLOW_THREADS;
    return PyLong_FromUnsignedLongLong(bytes);
}

static PyObject *compact(PyObject *self, PyObject *const *given, Py_ssize_t count) {
    NativeLevelDb *mine = (NativeLevelDb *)self;
    slice start, stop;
    if (!takes(count, 2) || !is_open(mine) || !slice_of(given[0], &start) || !slice_of(given[1], &stop)) return NULL;
    Py_BEGIN_ALLOW_THREADS;
    leveldb.compact_range(mine->db, start.at, start.bytes, stop.at, stop.bytes);
    Py_END_ALLOW_THREADS;
    return Py_NewRef(Py_None);
}

static PyMethodDef methods[] = {
    {"close", shut, METH_NOARGS, NULL},
    {"lookup_times", pace, METH_NOARGS, NULL},
    {"get", get, METH_O, NULL},
    {"get_all", get_all, METH_O, NULL},
    {"seek_all", (PyCFunction)(void (*)(void))seek_all, METH_FASTCALL, NULL},
    {"scan", (PyCFunction)(void (*)(void))scan, METH_FASTCALL, NULL},
    {"write", (PyCFunction)(void (*)(void))write_all, METH_FASTCALL, NULL},
    {"size", (PyCFunction)(void (*)(void))size, METH_FASTCALL, NULL},
    {"compact", (PyCFunction)(void (*)(void))compact, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec ordered_spec = {"rocinante.native._compiled.NativeLevelDb", sizeof(NativeLevelDb), 0, Py_TPFLAGS_DEFAULT, slots};
