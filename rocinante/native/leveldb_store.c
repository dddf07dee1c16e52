/* The `NativeLevelDb` type: a LevelDB database, accessed through the C API of the library that plyvel has loaded.

   plyvel releases the GIL for every item, and in a busy process each release causes a thread switch. Here a call reads
   or writes many items and releases the GIL only once. */
#include "leveldb_store.h"

#include <stdlib.h>
#include <sys/resource.h>
#include <time.h>

struct leveldb leveldb;

/* Returns the address of a function, or NULL with an exception set. */
static void *resolve_symbol(PyObject *address_of, const char *name) {
    PyObject *address = PyObject_CallFunction(address_of, "s", name);
    void *symbol = address ? PyLong_AsVoidPtr(address) : NULL;
    Py_XDECREF(address);
    if (!symbol && !PyErr_Occurred()) PyErr_Format(PyExc_ImportError, "cannot resolve symbol %s", name);
    return symbol;
}

/* Resolves LevelDB's functions. The lookup is delegated to Python because not every supported libc provides `dlsym`
   itself. Returns 0 with an exception set on failure. */
static int resolve_leveldb(PyObject *address_of) {
    if (leveldb.free) return 1; /* resolved last, so all the others are resolved too */
    int is_missing = 0;
#define RESOLVE(result, name, params)                                                                                  \
    if (!is_missing && !(*(void **)(void *)&leveldb.name = resolve_symbol(address_of, "leveldb_" #name)))              \
        is_missing = 1;
    LEVELDB_FUNCTIONS(RESOLVE)
    return !is_missing;
}

PyObject *raise_leveldb_error(char *error) {
    PyErr_SetString(PyExc_OSError, error);
    leveldb.free(error);
    return NULL;
}

scan_status finish_scan(void *iter, scan_status status, char **error) {
    if (iter) {
        if (!*error) leveldb.iter_get_error(iter, error);
        leveldb.iter_destroy(iter);
    }
    return *error ? SCAN_DB_ERROR : status;
}

int check_scan_status(scan_status status, char *error) {
    if (error) raise_leveldb_error(error);
    else if (status == SCAN_NO_MEMORY) PyErr_NoMemory();
    else if (status != SCAN_OK) PyErr_SetString(PyExc_OSError, "the records of a key are inconsistent");
    return status == SCAN_OK;
}

static int to_slice(PyObject *obj, slice *out) {
    char *data;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(obj, &data, &size) < 0) return 0;
    *out = (slice){data, (size_t)size};
    return 1;
}

int check_open(const NativeLevelDb *self) {
    if (!self->db) PyErr_SetString(PyExc_RuntimeError, "the database is closed");
    return self->db != NULL;
}

/* --- opening and closing */

static void close_db(NativeLevelDb *self) {
    void *db = self->db;
    self->db = NULL;
    if (db) {
        Py_BEGIN_ALLOW_THREADS;
        leveldb.close(db);
        Py_END_ALLOW_THREADS;
    }
    if (self->cache) leveldb.cache_destroy(self->cache);
    if (self->filter) leveldb.filterpolicy_destroy(self->filter);
    if (self->read_options) leveldb.readoptions_destroy(self->read_options);
    self->cache = self->filter = self->read_options = NULL;
}

static void dealloc(PyObject *self) {
    close_db((NativeLevelDb *)self);
    free_object(self);
}

int is_leveldb(PyObject *obj) { return PyType_GetSlot(Py_TYPE(obj), Py_tp_dealloc) == (void *)(uintptr_t)dealloc; }

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    const char *path;
    PyObject *address_of;
    int create, files_open, bloom_bits;
    Py_ssize_t cache_bytes, write_buffer_bytes, file_bytes;
    static char *keywords[] = {
        "address_of", "path", "create", "cache_bytes", "write_buffer_bytes", "file_bytes", "files_open", "bloom_bits",
        NULL};
    if (!PyArg_ParseTupleAndKeywords(
            args, kwargs, "Oyp$nnnii", keywords, &address_of, &path, &create, &cache_bytes, &write_buffer_bytes,
            &file_bytes, &files_open, &bloom_bits) ||
        !resolve_leveldb(address_of))
        return NULL;
    NativeLevelDb *self = alloc_object(type);
    if (!self) return NULL;
    self->cache = leveldb.cache_create_lru((size_t)cache_bytes);
    if (bloom_bits) self->filter = leveldb.filterpolicy_create_bloom(bloom_bits);
    self->read_options = leveldb.readoptions_create();
    leveldb.readoptions_set_verify_checksums(self->read_options, 1);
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
    return raise_leveldb_error(error);
}

static PyObject *py_close(PyObject *self, PyObject *unused) {
    (void)unused;
    close_db((NativeLevelDb *)self);
    return Py_NewRef(Py_None);
}

/* --- reading */

/* A lookup is faster than this unless it waits for the disk. */
static const double DISK_WAIT_THRESHOLD_S = 0.0003;

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

/* Returns this thread's number of voluntary context switches, or -1 if the system has no per-thread count. */
static long count_voluntary_switches(void) {
#ifdef RUSAGE_THREAD
    struct rusage usage;
    if (!getrusage(RUSAGE_THREAD, &usage)) return usage.ru_nvcsw;
#endif
    return -1;
}

lookup_timer lookup_timer_start(void) { return (lookup_timer){now_s(), count_voluntary_switches(), 0}; }

void lookup_timer_lap(lookup_timer *timer) {
    double previous_s = timer->last_s;
    timer->last_s = now_s();
    if (timer->last_s - previous_s <= DISK_WAIT_THRESHOLD_S || timer->has_waited) return;
    long switches = count_voluntary_switches();
    timer->has_waited = switches < 0 || switches != timer->voluntary_switches;
}

void record_lookup_times(NativeLevelDb *self, const lookup_timer *timer) {
    self->last_lookup_s = timer->last_s;
    if (timer->has_waited) self->last_disk_wait_s = timer->last_s;
}

static PyObject *lookup_times(PyObject *self, PyObject *unused) {
    (void)unused;
    return Py_BuildValue("dd", ((NativeLevelDb *)self)->last_lookup_s, ((NativeLevelDb *)self)->last_disk_wait_s);
}

static PyObject *get(PyObject *op, PyObject *key_obj) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice key;
    if (!check_open(self) || !to_slice(key_obj, &key)) return NULL;
    size_t size = 0;
    char *error = NULL, *value;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    value = leveldb.get(self->db, self->read_options, key.data, key.size, &size, &error);
    lookup_timer_lap(&timer);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self, &timer);
    if (error) return raise_leveldb_error(error);
    if (!value) return Py_NewRef(Py_None);
    PyObject *result = PyBytes_FromStringAndSize(value, (Py_ssize_t)size);
    leveldb.free(value);
    return result;
}

/* Consecutive key-value pairs, each preceded by the sizes of its key and value. */
typedef struct {
    char *data;
    size_t used, capacity, count;
} item_buffer;

/* Appends a key-value pair. Returns 0 if out of memory. */
static int append_item(item_buffer *buffer, slice key, slice value) {
    size_t sizes[2] = {key.size, value.size}, used = buffer->used + sizeof sizes + key.size + value.size;
    if (used > buffer->capacity) {
        size_t capacity = 2 * used + 256;
        char *data = realloc(buffer->data, capacity);
        if (!data) return 0;
        buffer->data = data;
        buffer->capacity = capacity;
    }
    char *dst = buffer->data + buffer->used;
    memcpy(dst, sizes, sizeof sizes);
    memcpy(dst + sizeof sizes, key.data, key.size);
    memcpy(dst + sizeof sizes + key.size, value.data, value.size);
    buffer->used = used;
    buffer->count++;
    return 1;
}

/* Returns the pair at `*cursor` as a tuple and advances the cursor. */
static PyObject *next_item(const char **cursor) {
    size_t sizes[2];
    memcpy(sizes, *cursor, sizeof sizes);
    const char *key = *cursor + sizeof sizes, *value = key + sizes[0];
    *cursor = value + sizes[1];
    PyObject *key_obj = PyBytes_FromStringAndSize(key, (Py_ssize_t)sizes[0]);
    PyObject *value_obj = PyBytes_FromStringAndSize(value, (Py_ssize_t)sizes[1]);
    PyObject *item = key_obj && value_obj ? PyTuple_Pack(2, key_obj, value_obj) : NULL;
    Py_XDECREF(key_obj);
    Py_XDECREF(value_obj);
    return item;
}

static int is_before(slice key, slice stop) {
    int order = memcmp(key.data, stop.data, key.size < stop.size ? key.size : stop.size);
    return order < 0 || (!order && key.size < stop.size);
}

/* Collects items from the iterator's position up to `stop` (exclusive). Returns 1 if it collected all of them, 0 if it
   reached a limit, and -1 if out of memory. */
static int collect(void *iter, slice stop, size_t items_max, size_t bytes_max, item_buffer *buffer) {
    size_t count = 0, value_bytes = 0;
    for (; leveldb.iter_valid(iter); leveldb.iter_next(iter)) {
        slice key, value;
        key.data = leveldb.iter_key(iter, &key.size);
        if (!is_before(key, stop)) return 1;
        if (count >= items_max || value_bytes > bytes_max) return 0;
        value.data = leveldb.iter_value(iter, &value.size);
        if (!append_item(buffer, key, value)) return -1;
        count++;
        value_bytes += value.size;
    }
    return 1;
}

/* Returns whether an iterator read succeeded; a negative `status` means out of memory. If not, sets an exception. */
static int check_read(char *error, int status) {
    if (error) {
        (void)raise_leveldb_error(error);
        return 0;
    }
    if (status < 0) PyErr_NoMemory();
    return status >= 0;
}

static PyObject *scan(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice start, stop;
    if (!check_arg_count(nargs, 4) || !check_open(self) || !to_slice(args[0], &start) || !to_slice(args[1], &stop))
        return NULL;
    size_t items_max = PyLong_AsSize_t(args[2]), bytes_max = PyLong_AsSize_t(args[3]);
    if (PyErr_Occurred()) return NULL;
    item_buffer buffer = {NULL, 0, 0, 0};
    char *error = NULL;
    int is_complete;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    void *iter = leveldb.create_iterator(self->db, self->read_options);
    leveldb.iter_seek(iter, start.data, start.size);
    lookup_timer_lap(&timer);
    is_complete = collect(iter, stop, items_max, bytes_max, &buffer);
    leveldb.iter_get_error(iter, &error);
    leveldb.iter_destroy(iter);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self, &timer);
    PyObject *list = check_read(error, is_complete) ? PyList_New((Py_ssize_t)buffer.count) : NULL, *result = NULL;
    const char *cursor = buffer.data;
    for (size_t i = 0; list && i < buffer.count; i++) {
        PyObject *item = next_item(&cursor);
        if (!item) Py_CLEAR(list);
        if (item) PyList_SetItem(list, (Py_ssize_t)i, item);
    }
    free(buffer.data);
    if (list) result = PyTuple_Pack(2, list, is_complete ? Py_True : Py_False);
    Py_XDECREF(list);
    return result;
}

/* --- multi-key reads */

/* Views of the bytes objects in a sequence. `owner` keeps them alive while the GIL is released. */
typedef struct {
    PyObject *owner;
    slice *items;
    size_t count;
} slice_list;

static void release_slices(slice_list *list) {
    PyMem_Free(list->items);
    Py_CLEAR(list->owner);
}

/* Fills a `slice_list` from a sequence of bytes objects. Returns 0 with an exception set on failure. */
static int acquire_slices(PyObject *sequence, slice_list *out) {
    *out = (slice_list){PySequence_Tuple(sequence), NULL, 0};
    if (!out->owner) return 0;
    out->count = (size_t)PyTuple_Size(out->owner);
    out->items = PyMem_Calloc(out->count + 1, sizeof(slice));
    int ok = out->items != NULL;
    if (!ok) PyErr_NoMemory();
    for (size_t i = 0; ok && i < out->count; i++)
        ok = to_slice(PyTuple_GetItem(out->owner, (Py_ssize_t)i), &out->items[i]);
    if (!ok) release_slices(out);
    return ok;
}

static PyObject *get_all(PyObject *op, PyObject *keys) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice_list slices;
    if (!check_open(self) || !acquire_slices(keys, &slices)) return NULL;
    char *error = NULL;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    for (size_t i = 0; i < slices.count; i++) { /* each value overwrites its key's slice */
        slice *slot = &slices.items[i];
        slot->data =
            error ? NULL : leveldb.get(self->db, self->read_options, slot->data, slot->size, &slot->size, &error);
        lookup_timer_lap(&timer);
    }
    Py_END_ALLOW_THREADS;
    record_lookup_times(self, &timer);
    PyObject *list = error ? raise_leveldb_error(error) : PyList_New((Py_ssize_t)slices.count);
    for (size_t i = 0; i < slices.count; i++) {
        slice *slot = &slices.items[i];
        PyObject *value = NULL;
        if (list)
            value = slot->data ? PyBytes_FromStringAndSize(slot->data, (Py_ssize_t)slot->size) : Py_NewRef(Py_None);
        if (list && !value) Py_CLEAR(list);
        if (value) PyList_SetItem(list, (Py_ssize_t)i, value);
        if (slot->data) leveldb.free((void *)slot->data);
    }
    release_slices(&slices);
    return list;
}

static PyObject *seek_all(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice_list starts, stops;
    if (!check_arg_count(nargs, 2) || !check_open(self) || !acquire_slices(args[0], &starts)) return NULL;
    if (!acquire_slices(args[1], &stops)) {
        release_slices(&starts);
        return NULL;
    }
    size_t count = starts.count < stops.count ? starts.count : stops.count;
    item_buffer buffer = {NULL, 0, 0, 0};
    char *error = NULL;
    int ok = 1;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    void *iter = leveldb.create_iterator(self->db, self->read_options);
    for (size_t i = 0; ok && i < count; i++) {
        slice key = {NULL, 0}, value;
        leveldb.iter_seek(iter, starts.items[i].data, starts.items[i].size);
        lookup_timer_lap(&timer);
        int is_valid = leveldb.iter_valid(iter);
        if (is_valid) key.data = leveldb.iter_key(iter, &key.size);
        starts.items[i].size = is_valid && is_before(key, stops.items[i]); /* reused as a "found" flag */
        if (!starts.items[i].size) continue;
        value.data = leveldb.iter_value(iter, &value.size);
        ok = append_item(&buffer, key, value);
    }
    leveldb.iter_get_error(iter, &error);
    leveldb.iter_destroy(iter);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self, &timer);
    PyObject *list = check_read(error, ok ? 1 : -1) ? PyList_New((Py_ssize_t)count) : NULL;
    const char *cursor = buffer.data;
    for (size_t i = 0; list && i < count; i++) {
        PyObject *item = starts.items[i].size ? next_item(&cursor) : Py_NewRef(Py_None);
        if (!item) Py_CLEAR(list);
        if (item) PyList_SetItem(list, (Py_ssize_t)i, item);
    }
    free(buffer.data);
    release_slices(&starts);
    release_slices(&stops);
    return list;
}

/* --- writing */

/* Adds puts and deletions to a write batch. Returns 0 with an exception set on failure. */
static int fill_batch(void *batch, PyObject *added, PyObject *removed) {
    slice key, value;
    for (Py_ssize_t i = 0, count = PyList_Size(added); i < count; i++) {
        PyObject *item = PyList_GetItem(added, i);
        if (!PyTuple_Check(item) || PyTuple_Size(item) != 2) {
            PyErr_SetString(PyExc_TypeError, "item must be a (key, value) tuple");
            return 0;
        }
        if (!to_slice(PyTuple_GetItem(item, 0), &key) || !to_slice(PyTuple_GetItem(item, 1), &value)) return 0;
        leveldb.writebatch_put(batch, key.data, key.size, value.data, value.size);
    }
    for (Py_ssize_t i = 0, count = PyList_Size(removed); i < count; i++) {
        if (!to_slice(PyList_GetItem(removed, i), &key)) return 0;
        leveldb.writebatch_delete(batch, key.data, key.size);
    }
    return 1;
}

static PyObject *write_batch(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    if (!check_arg_count(nargs, 3) || !check_open(self)) return NULL;
    int sync = PyObject_IsTrue(args[2]);
    if (!PyList_Check(args[0]) || !PyList_Check(args[1]) || sync < 0) {
        PyErr_SetString(PyExc_TypeError, "expected a list of items, a list of keys to delete, and a bool");
        return NULL;
    }
    void *batch = leveldb.writebatch_create(), *options = leveldb.writeoptions_create();
    leveldb.writeoptions_set_sync(options, (unsigned char)sync);
    char *error = NULL;
    int ok = fill_batch(batch, args[0], args[1]);
    if (ok) {
        Py_BEGIN_ALLOW_THREADS;
        leveldb.write(self->db, options, batch, &error);
        Py_END_ALLOW_THREADS;
    }
    leveldb.writebatch_destroy(batch);
    leveldb.writeoptions_destroy(options);
    if (error) return raise_leveldb_error(error);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *approximate_size(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice start, stop;
    if (!check_arg_count(nargs, 2) || !check_open(self) || !to_slice(args[0], &start) || !to_slice(args[1], &stop))
        return NULL;
    uint64_t size = 0;
    Py_BEGIN_ALLOW_THREADS;
    leveldb.approximate_sizes(self->db, 1, &start.data, &start.size, &stop.data, &stop.size, &size);
    Py_END_ALLOW_THREADS;
    return PyLong_FromUnsignedLongLong(size);
}

static PyObject *compact(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    NativeLevelDb *self = (NativeLevelDb *)op;
    slice start, stop;
    if (!check_arg_count(nargs, 2) || !check_open(self) || !to_slice(args[0], &start) || !to_slice(args[1], &stop))
        return NULL;
    Py_BEGIN_ALLOW_THREADS;
    leveldb.compact_range(self->db, start.data, start.size, stop.data, stop.size);
    Py_END_ALLOW_THREADS;
    return Py_NewRef(Py_None);
}

static PyMethodDef methods[] = {
    {"close", py_close, METH_NOARGS, NULL},
    {"lookup_times", lookup_times, METH_NOARGS, NULL},
    {"get", get, METH_O, NULL},
    {"get_all", get_all, METH_O, NULL},
    {"seek_all", (PyCFunction)(void (*)(void))seek_all, METH_FASTCALL, NULL},
    {"scan", (PyCFunction)(void (*)(void))scan, METH_FASTCALL, NULL},
    {"write", (PyCFunction)(void (*)(void))write_batch, METH_FASTCALL, NULL},
    {"size", (PyCFunction)(void (*)(void))approximate_size, METH_FASTCALL, NULL},
    {"compact", (PyCFunction)(void (*)(void))compact, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec leveldb_spec = {"rocinante.native._compiled.NativeLevelDb", sizeof(NativeLevelDb), 0, Py_TPFLAGS_DEFAULT,
                            slots};
